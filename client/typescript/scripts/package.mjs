// Writes the tarball of the main package, and one with the program for each given platform.

import { execFileSync } from "node:child_process";
import {
  chmodSync,
  cpSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { basename, dirname, join, resolve } from "node:path";
import { parseArgs } from "node:util";

/** The first bytes of a program for each platform, in hex: ELF, Mach-O or PE, up to the type of the CPU. */
const PLATFORMS = {
  "linux-x64": /^7f454c46.{28}3e00/,
  "linux-arm64": /^7f454c46.{28}b700/,
  "darwin-x64": /^cffaedfe07000001/,
  "darwin-arm64": /^cffaedfe0c000001/,
  "win32-x64": /^4d5a.*504500006486/,
};
const USAGE = `usage: npm run package -- [--uncompressed] OUT_DIR [PLATFORM=PROGRAM]...\nplatforms: ${Object.keys(PLATFORMS).join(", ")}`;
const LICENSES = { "LICENSE-APACHE": "../../LICENSE-APACHE", "LICENSE-MIT": "../../LICENSE-MIT" };

function fail(message) {
  console.error(message);
  process.exit(2);
}

/** npm runs scripts in the folder of the package, but arguments are relative to the caller's folder. */
function callerPath(path) {
  return resolve(process.env.INIT_CWD ?? ".", path);
}

function parseProgram(argument) {
  const [, platform, path] = argument.match(/^([^=]+)=(.+)$/) ?? [];
  if (!Object.hasOwn(PLATFORMS, platform)) {
    fail(`invalid argument ${argument}\n${USAGE}`);
  }
  if (!PLATFORMS[platform].test(readFileSync(callerPath(path)).toString("hex", 0, 1024))) {
    fail(`${path} is not a program for ${platform}`);
  }
  return { platform, path: callerPath(path) };
}

function pack(destination, manifest, files, program) {
  const folder = mkdtempSync(join(tmpdir(), "flotilla-pack-"));
  try {
    for (const [name, source] of Object.entries({ ...LICENSES, ...files })) {
      cpSync(source, join(folder, name), { recursive: true, dereference: true });
    }
    if (program) {
      // Artifacts of a workflow lose their mode.
      chmodSync(join(folder, program), 0o755);
    }
    writeFileSync(join(folder, "package.json"), JSON.stringify(manifest, null, 2));
    if (program && values.uncompressed) {
      // For tests: npm always uses the slowest level of gzip, but also installs a plain archive.
      const archive = join(destination, `${manifest.name}-${manifest.version}.tgz`);
      execFileSync("tar", ["-cf", archive, "-C", dirname(folder), basename(folder)]);
    } else {
      // On Windows, `npm` is a batch file, which would require a shell.
      const args = [process.env.npm_execpath, "pack", folder, "--loglevel=warn"];
      execFileSync(process.execPath, [...args, "--pack-destination", destination], { stdio: "inherit" });
    }
  } finally {
    rmSync(folder, { recursive: true });
  }
}

const { values, positionals } = parseArgs({
  allowPositionals: true,
  options: { uncompressed: { type: "boolean" } },
});
const destination = callerPath(positionals[0] ?? fail(USAGE));
const programs = positionals.slice(1).map(parseProgram);
mkdirSync(destination, { recursive: true });

const manifest = JSON.parse(readFileSync("package.json", "utf8"));
const { name, version, license } = manifest;
for (const key of ["private", "scripts", "prettier", "devDependencies"]) {
  delete manifest[key];
}
// Trusted publishing requires the repository of the workflow.
if (process.env.GITHUB_REPOSITORY) {
  manifest.repository = { type: "git", url: `git+https://github.com/${process.env.GITHUB_REPOSITORY}.git` };
}
// The source manifest omits them, so that `npm ci` works before this version is published.
manifest.optionalDependencies = Object.fromEntries(
  Object.keys(PLATFORMS).map((platform) => [`${name}-${platform}`, version]),
);
pack(destination, manifest, { dist: "dist", "README.md": "README.md" });

for (const { platform, path } of programs) {
  const [os, cpu] = platform.split("-");
  const platformManifest = {
    name: `${name}-${platform}`,
    version,
    description: `The program of ${name} for ${platform}`,
    license,
    repository: manifest.repository,
    os: [os],
    cpu: [cpu],
    libc: os === "linux" ? ["glibc"] : undefined,
    preferUnplugged: true,
  };
  const program = os === "win32" ? "flotilla.exe" : "flotilla";
  const notices = join(dirname(path), "NOTICES");
  const files = { [program]: path, ...(existsSync(notices) && { NOTICES: notices }) };
  pack(destination, platformManifest, files, program);
}
