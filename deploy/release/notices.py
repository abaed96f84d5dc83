"""Prints the licences of the libraries in the program for a target. Most of them must accompany each copy."""

import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FEATURES = "--features=operator,gpu,onnx,mcp,documents,postgres"
LICENSE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice)(?!.*\.(rs|py|sh)$)", re.IGNORECASE)


def cargo(*arguments):
    return subprocess.check_output(["cargo", *arguments, "--locked", FEATURES], cwd=ROOT / "deploy/flotilla", text=True)


def linked_crates(target):
    tree = cargo("tree", f"--target={target}", "--edges=normal,no-proc-macro", "--prefix=none")
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
    crates = json.loads(cargo("metadata", "--format-version=1", f"--filter-platform={target}"))["packages"]
    return [crate for crate in crates if crate["source"] and (crate["name"], crate["version"]) in linked]


def main(target):
    names_by_text = defaultdict(set)
    names_by_text[(ROOT / "client/console/dist/licenses.txt").read_text()].add("the console")
    print("Flotilla contains these libraries. crates.io has their source code.\n")
    for crate in linked_crates(target):
        print(f"{crate['name']} {crate['version']}: {crate['license'] or 'see below'}")
        # Subfolders contain the licences of C libraries.
        for path in sorted(Path(crate["manifest_path"]).parent.rglob("*")):
            if LICENSE_FILE.match(path.name) and path.is_file():
                names_by_text[path.read_text(errors="replace").strip()].add(crate["name"])
    for text, names in names_by_text.items():
        print(f"\n{'=' * 80}\n{', '.join(sorted(names))}\n\n{text}")


if __name__ == "__main__":
    main(*sys.argv[1:])
