"""Checks the archive, the wheel and the npm packages of one target. The script `check` passes the arguments."""

import argparse
import email
import hashlib
import json
import tarfile
import tempfile
import zipfile
from dataclasses import dataclass
from pathlib import Path

from executable import read_executable, require
from wheel.wheelfile import WheelFile

ROOT = Path(__file__).resolve().parents[2]
WHEEL_BYTES_MAX = 40_000_000


class Package:
    """The files of a package with a valid checksum. Except in wheels, their names omit the top folder."""

    def __init__(self, path):
        self.path = path
        self.require(path.exists(), "does not exist")
        checksum = f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}"
        self.require(checksum in path.with_name("SHA256SUMS").read_text().splitlines(), "differs from SHA256SUMS")
        self.files = {}
        self.modes = {}
        for member, mode, data in self.read_members():
            name = member if path.suffix == ".whl" else member.partition("/")[2]
            self.files[name] = data
            self.modes[name] = mode & 0o777

    def read_members(self):
        # `WheelFile` compares each file with its hash in RECORD.
        if open_zip := {".whl": WheelFile, ".zip": zipfile.ZipFile}.get(self.path.suffix):
            with open_zip(self.path) as archive:
                return [(file.filename, file.external_attr >> 16, archive.read(file)) for file in archive.filelist]
        with tarfile.open(self.path) as archive:
            return [(file.name, file.mode, archive.extractfile(file).read()) for file in archive if file.isfile()]

    def require(self, condition, message):
        require(condition, f"{self.path.name} {message}")

    def read(self, name):
        self.require(name in self.files, f"lacks {name}")
        return self.files[name]

    def read_program(self, name):
        program = self.read(name)
        self.require(self.modes[name] == 0o755, f"must contain {name} with the mode 755")
        return program

    def require_licenses(self, folder=""):
        for name in ["LICENSE-APACHE", "LICENSE-MIT"]:
            self.require(self.read(folder + name) == (ROOT / name).read_bytes(), f"has a different {name}")

    def require_notices(self, folder=""):
        self.require(b"Tokio Contributors" in self.read(f"{folder}NOTICES"), "lacks the licences of the libraries")

    def require_fields(self, fields, expected):
        for name, value in expected.items():
            self.require(fields.get(name) == value, f"has {name} {fields.get(name)}, expected {value}")


@dataclass
class TargetPackages:
    version: str
    npm_platform: str
    target: str
    folder: Path
    is_release: bool

    @property
    def program_name(self):
        return "flotilla.exe" if "windows" in self.target else "flotilla"

    def check(self):
        extension = "zip" if "windows" in self.target else "tar.gz"
        archive = Package(self.folder / f"flotilla-{self.version}-{self.target}.{extension}")
        archive.require_licenses()
        archive.require_notices()
        program = archive.read_program(self.program_name)
        with tempfile.NamedTemporaryFile() as file:
            Path(file.name).write_bytes(program)
            executable = read_executable(self.target, file.name)
        require(not executable.defects, f"{self.target}: {'; '.join(executable.defects)}")
        if self.is_release:
            require(executable.runs_on_oldest_system, f"{executable.wheel_platform} excludes supported systems")
        self.check_wheel(program, f"py3-none-{executable.wheel_platform}")
        self.check_npm_program(program)
        self.check_npm_client()
        print(f"good    packages of {self.target}: {executable.wheel_platform}, {self.npm_platform}, {extension}")

    def check_wheel(self, program, tag):
        stem = f"flotilla_db-{self.version}"
        info = f"{stem}.dist-info"
        wheel = Package(self.folder / f"{stem}-{tag}.whl")
        wheel.require_licenses(f"{info}/licenses/")
        wheel.require_notices(f"{info}/extra_metadata/")
        wheel.require(wheel.read_program(f"{stem}.data/scripts/{self.program_name}") == program, "has another program")
        wheel.require_fields(email.message_from_bytes(wheel.read(f"{info}/WHEEL")), {"Tag": tag})
        wheel.require_fields(email.message_from_bytes(wheel.read(f"{info}/METADATA")), {"Version": self.version})
        recorded = {line.partition(",")[0] for line in wheel.read(f"{info}/RECORD").decode().splitlines()}
        for name in recorded | {"flotilla_db/__init__.py", "flotilla_db/py.typed", f"{info}/entry_points.txt"}:
            wheel.read(name)
        if self.is_release:
            size = wheel.path.stat().st_size
            wheel.require(size <= WHEEL_BYTES_MAX, f"has {size} bytes, more than {WHEEL_BYTES_MAX}")

    def check_npm_program(self, program):
        name = f"flotilla-db-{self.npm_platform}"
        package = Package(self.folder / f"{name}-{self.version}.tgz")
        package.require_licenses()
        package.require_notices()
        package.require(package.read_program(self.program_name) == program, "has another program")
        system, cpu = self.npm_platform.split("-")
        libc = ["glibc"] if system == "linux" else None
        expected = {"name": name, "version": self.version, "os": [system], "cpu": [cpu], "libc": libc}
        package.require_fields(json.loads(package.read("package.json")), expected)

    def check_npm_client(self):
        package = Package(self.folder / f"flotilla-db-{self.version}.tgz")
        package.require_licenses()
        manifest = json.loads(package.read("package.json"))
        package.require_fields(manifest, {"version": self.version, "private": None})
        package.require_fields(manifest["optionalDependencies"], {f"flotilla-db-{self.npm_platform}": self.version})
        for name in [manifest["main"], manifest["types"], *manifest["bin"].values()]:
            package.read(name.removeprefix("./"))


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    for argument in ["version", "npm_platform", "target"]:
        parser.add_argument(argument)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--release", dest="is_release", action="store_true")
    TargetPackages(**vars(parser.parse_args())).check()
