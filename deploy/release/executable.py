"""Reads the requirements of a program from its headers. `executable.py TARGET PROGRAM` prints its wheel tag."""

import re
import sys
from dataclasses import dataclass

import lief

CPUS = {"X86_64": "x86_64", "AMD64": "x86_64", "AARCH64": "aarch64", "ARM64": "aarch64"}
LINUX_LIBRARIES = r"(lib(c|m|dl|rt|util|pthread|gcc_s)|ld-linux-(x86-64|aarch64))\.so\.\d"
MACOS_LIBRARIES = r"(/usr/lib|/System/Library)/.*"
# Parts of Windows 10, unlike the runtime libraries of MinGW and Visual C++.
WINDOWS_LIBRARIES = (
    r"(?i)(api-ms-win-.*|advapi32|bcrypt|bcryptprimitives|cfgmgr32|combase|crypt32|d3d12|d3dcompiler_47|dbghelp"
    r"|dxgi|gdi32|iphlpapi|kernel32|msvcrt|ncrypt|ntdll|ole32|oleaut32|opengl32|pdh|powrprof|propsys|psapi"
    r"|rpcrt4|secur32|setupapi|shell32|shlwapi|user32|userenv|winmm|ws2_32)\.dll"
)
ARM_PAGE_BYTES_MAX = 64 * 1024


@dataclass
class Executable:
    target: str
    wheel_platform: str
    # Reasons why the program would not start on some machines with this tag.
    defects: list[str]
    runs_on_oldest_system: bool = True


def require(condition, message):
    if not condition:
        sys.exit(f"FAILED  {message}")


def foreign_libraries(names, system_pattern):
    return [f"{name} is not a system library" for name in names if not re.fullmatch(system_pattern, name)]


def read_elf(binary):
    cpu = CPUS.get(binary.header.machine_type.name)
    versions = [each.name for file in binary.symbols_version_requirement for each in file.get_auxiliary_symbols()]
    # pip accepts no tag below 2.17 for ARM.
    glibc_minor = max([17, *map(int, re.findall(r"GLIBC_2\.(\d+)", " ".join(versions)))])
    defects = foreign_libraries(binary.libraries, LINUX_LIBRARIES)
    alignment = min(each.alignment for each in binary.segments if each.type == lief.ELF.Segment.TYPE.LOAD)
    if cpu == "aarch64" and alignment < ARM_PAGE_BYTES_MAX:
        defects.append(f"segments are aligned to {alignment} bytes, but pages can have {ARM_PAGE_BYTES_MAX}")
    return Executable(f"{cpu}-unknown-linux-gnu", f"manylinux_2_{glibc_minor}_{cpu}", defects, glibc_minor <= 28)


def read_macho(binary):
    machine = binary.header.cpu_type.name
    major, minor, _ = binary.build_version.minos if binary.has_build_version else binary.version_min.version
    # From macOS 11 on, pip accepts only tags with the minor version 0.
    if major >= 11 and minor:
        major += 1
        minor = 0
    defects = foreign_libraries([library.name for library in binary.libraries], MACOS_LIBRARIES)
    if machine == "ARM64" and not binary.has_code_signature:
        defects.append("the signature of the linker is missing")
    platform = f"macosx_{major}_{minor}_{machine.lower()}"
    return Executable(f"{CPUS.get(machine)}-apple-darwin", platform, defects, major <= 13)


def read_pe(binary):
    machine = binary.header.machine.name
    defects = foreign_libraries([library.name for library in binary.imports], WINDOWS_LIBRARIES)
    return Executable(f"{CPUS.get(machine)}-pc-windows-gnu", f"win_{machine.lower()}", defects)


def read_executable(target, path):
    binary = lief.parse(path)
    readers = {lief.ELF.Binary: read_elf, lief.MachO.Binary: read_macho, lief.PE.Binary: read_pe}
    require(type(binary) in readers, f"{path} is not a program")
    executable = readers[type(binary)](binary)
    require(executable.target == target, f"the program is for {executable.target}, not for {target}")
    return executable


if __name__ == "__main__":
    print(read_executable(*sys.argv[1:]).wheel_platform)
