"""Installs the packages of this machine's target in a temporary folder, and opens one database with each.

    python deploy/release/smoke.py TARGET OUT_DIR

Requires Node.js. pip downloads the dependencies of the wheel.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import venv
from pathlib import Path

FOLDER = "my données"
PYTHON_SCRIPT = """
import asyncio, sys, flotilla_db

async def search():
    async with await flotilla_db.open_async(sys.argv[1]) as shared:
        return await shared["notes"].search([1, 0])

with flotilla_db.open(sys.argv[1]) as db:
    db.create_collection("notes", dims=2).upsert([{"key": 1, "vector": [1, 0]}, {"key": 2, "vector": [0, 1]}])
    with flotilla_db.connect(db.url, api_key=db.api_key) as other:
        print(asyncio.run(search())[0].key, other["notes"].count())
"""
NODE_SCRIPT = """
require("flotilla-db").open(process.argv[1]).then(async (db) => {
  const notes = db.collection("notes");
  await notes.upsert([{ key: 3, vector: [-1, 0] }]);
  console.log((await notes.search([0, 1])).hits[0].record.key, new URL(db.url).hostname);
  await db.close();
});
"""


def run(program, *arguments):
    # On Windows, `which` adds the extension of batch files such as npm.
    command = [shutil.which(str(program)) or program, *arguments]
    result = subprocess.run(command, input="", capture_output=True, encoding="utf-8", errors="replace", timeout=600)
    if result.returncode != 0:
        sys.exit(f"FAILED  {command} ended with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout.strip()


def expect(expected, *command):
    output = run(*command)
    if output != expected:
        sys.exit(f"FAILED  {command[0]} printed {output!r}, expected {expected!r}")


def test_wheel(packages, version):
    venv.create("python", with_pip=True, symlinks=os.name != "nt")
    scripts = Path("python", "Scripts" if os.name == "nt" else "bin").absolute()
    pip = [scripts / "python", "-m", "pip", "install", "--no-compile", "flotilla-db"]
    # pip must select the wheel by its tag, and never a published one. The second call adds the dependencies.
    run(*pip, "--no-index", "--no-deps", "--find-links", packages)
    run(*pip)
    expect("1 2", scripts / "python", "-c", PYTHON_SCRIPT, FOLDER)
    for name in ["flotilla", "flotilla-db"]:
        expect(f"flotilla {version}", scripts / name, "--version")


def test_npm_packages(packages, version):
    platform = run("node", "--print", "process.platform + '-' + process.arch")
    tarballs = [packages / f"{name}-{version}.tgz" for name in ["flotilla-db", f"flotilla-db-{platform}"]]
    Path("package.json").write_text("{}")
    run("npm", "install", "--offline", "--no-audit", "--no-fund", "--cache=npm-cache", *tarballs)
    expect("2 127.0.0.1", "node", "--eval", NODE_SCRIPT, FOLDER)
    # Under Wine, npx does not start the command.
    expect(f"flotilla {version}", "node", "node_modules/flotilla-db/dist/node/command.js", "--version")


def test_archive(archive):
    shutil.unpack_archive(archive, "archive")
    (program,) = Path.cwd().glob("archive/*/flotilla*")
    data = f"--data={FOLDER}"
    # These commands link, rename and remove open files. No other test does so on NTFS or APFS.
    run(program, "backup", "create", "--into=backups", data)
    run(program, "restore", "--from=backups", "--collection=notes", "--as=restored", data)
    run(program, "branch", "restored", "branch", data)
    run(program, "collections", "delete", "restored", "--permanent", "--yes", data)
    for collection in ["notes", "branch"]:
        output = run(program, "count", f"--collection={collection}", data)
        if json.loads(output)["count"] != 3:
            sys.exit(f"FAILED  {program} printed {output} for {collection}, expected 3 records")


def main(target, out_dir):
    packages = Path(out_dir).absolute()
    (archive,) = packages.glob(f"flotilla-*-{target}.*")
    version = archive.name.split("-")[1]
    os.environ.pop("FLOTILLA_BIN", None)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        os.chdir(scratch)
        test_wheel(packages, version)
        test_npm_packages(packages, version)
        test_archive(archive)
        # Windows cannot remove the working directory.
        os.chdir(packages)
    print(f"good    packages of {target}: Python, Node.js and the archive open the same folder")


if __name__ == "__main__":
    main(*sys.argv[1:])
