// Builds the files of the console in memory. Equal sources give equal bytes on each machine.

import { readdirSync, readFileSync } from "node:fs";
import { basename, join } from "node:path";

import { build } from "esbuild";

/** Returns the content of each file by its name. The working directory must be that of the package. */
export async function bundle({ minify = true } = {}) {
  const { outputFiles, metafile } = await build({
    entryPoints: { console: "src/main.tsx", "map-worker": "src/pages/map/worker.ts" },
    // Resolves the client's dependency in this package, so that one `npm ci` is sufficient.
    alias: { "lossless-json": "lossless-json" },
    target: ["chrome123", "firefox125", "safari17.5"],
    outdir: "dist",
    bundle: true,
    minify,
    legalComments: "none",
    metafile: true,
    write: false,
  });
  const files = new Map(outputFiles.map((file) => [basename(file.path), Buffer.from(file.contents)]));
  for (const name of ["index.html", "icon.svg"]) {
    files.set(name, readFileSync(join("src", name)));
  }
  return files.set("licenses.txt", Buffer.from(collectLicenses(metafile)));
}

function collectLicenses(metafile) {
  const folders = Object.values(metafile.outputs)
    .flatMap((output) => Object.keys(output.inputs))
    .flatMap((path) => path.match(/^.*node_modules\/(?:@[^/]+\/)?[^/]+/) ?? []);
  const notices = [...new Set(folders)].sort().map((folder) => {
    const { name, version } = JSON.parse(readFileSync(join(folder, "package.json"), "utf8"));
    const file = readdirSync(folder).find((entry) => /^licen[cs]e/i.test(entry));
    if (!file) {
      throw new Error(`${folder} has no license file`);
    }
    const text = readFileSync(join(folder, file), "utf8").replaceAll("\r", "").trim();
    return `== ${name} ${version} ==\n\n${text}\n`;
  });
  return ["The Flotilla console contains the following libraries.\n", ...notices].join("\n");
}
