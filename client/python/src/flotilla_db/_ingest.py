"""Runs `flotilla ingest` and `flotilla import` against the server of a client."""

import os
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, cast

import msgspec

from ._errors import InvalidArgumentError, UnavailableError
from ._hosts import FilePath
from ._program import CREATION_FLAGS, find_program
from ._transport import Transport


class SkippedFile(msgspec.Struct):
    """A file that `Client.ingest` could not read completely."""

    file: str
    reason: str


class IngestReport(msgspec.Struct, repr_omit_defaults=True):
    """The numbers of files that `Client.ingest` has found. A renamed file counts as added and as removed."""

    added: int = 0
    updated: int = 0
    removed: int = 0
    unchanged: int = 0
    unsupported: int = 0
    """Files of other types, such as videos."""
    unsupported_files: list[str] = []
    skipped: list[SkippedFile] = []
    incomplete: list[SkippedFile] = []
    """Stored files with a part that could not be read, such as a scanned page."""
    guessed_encodings: dict[str, str] = {}
    """The guessed encodings by file."""


class ImportReport(msgspec.Struct, repr_omit_defaults=True):
    """The numbers of rows of `Client.import_file`."""

    records: int = 0
    inserted: int = 0
    replaced: int = 0
    rejected: int = 0
    conflicts: int = 0
    """Rows that the mode has excluded."""
    guessed_encodings: dict[str, str] = {}
    messages: list[str] = []
    """How the import has read the file, such as a skipped total."""


def _system_ca_file(cleanup: ExitStack) -> FilePath:
    if ca_file := ssl.get_default_verify_paths().cafile:
        return ca_file
    # Windows has a certificate store, but the program requires a file.
    certificates = ssl.create_default_context().get_ca_certs(binary_form=True)
    path = Path(cleanup.enter_context(tempfile.TemporaryDirectory()), "ca.pem")
    path.write_text("".join(map(ssl.DER_cert_to_PEM_cert, certificates)), encoding="ascii")
    return path


def _target(transport: Transport, cleanup: ExitStack) -> dict[str, FilePath | None]:
    address = min(transport.hosts, key=lambda host: host.rank("master")).address
    if transport.server:
        return {"data": address.url}
    if not address.url.startswith("https:"):
        return {"to": address.url}
    ca_file, cert_file, key_file = transport.tls_files
    ca_file = ca_file or _system_ca_file(cleanup)
    return {"to": address.url, "tls-ca": ca_file, "tls-cert": cert_file, "tls-key": key_file or cert_file}


def _read_result(lines: Iterable[str], progress: bool, messages: list[str]) -> str:
    """Returns the report or the error, and shows and collects the lines before it."""
    result = ""
    width = 0
    for line in lines:
        if result or line.startswith(("{", "flotilla: ", "error: ")):
            result += line
            continue
        is_counter = line.startswith(("ingest: ", "checking: ", "rows read: "))
        if not is_counter:
            messages.append(line.rstrip())
        if progress:
            print(line.rstrip().ljust(width), end="\r" if is_counter else "\n", file=sys.stderr, flush=True)
            width = len(line) if is_counter else 0
    if width:
        print(" " * width, end="\r", file=sys.stderr, flush=True)
    return result


async def run_ingest(
    transport: Transport,
    folder: FilePath,
    options: dict[str, str | None],
    fields: Mapping[str, object],
    progress: bool,
) -> IngestReport:
    values = [f"{name}={msgspec.json.encode(value).decode()}" for name, value in fields.items()]
    arguments = ["--", os.path.expanduser(folder)]
    status, result, _ = await _run(transport, "ingest", {**options, "field": values}, arguments, progress)
    # 3: the report names skipped or incomplete files.
    if status not in (0, 3):
        # Errors about an argument start with its flag, or name the folder.
        is_invalid = result.startswith(("--", "error: ", "cannot read the folder"))
        raise (InvalidArgumentError if is_invalid else UnavailableError)(result.removeprefix("--"))
    return msgspec.json.decode(result.partition("\n")[0], type=IngestReport)


async def run_import(transport: Transport, options: Mapping[str, object], progress: bool) -> ImportReport:
    status, result, messages = await _run(transport, "import", options, [], progress)
    if status:
        # Other errors precede the first write.
        raise (UnavailableError if "stopped after" in result else InvalidArgumentError)(result)
    report = msgspec.json.decode(result.splitlines()[-1], type=ImportReport)
    return msgspec.structs.replace(report, messages=messages)


async def _run(
    transport: Transport, action: str, options: Mapping[str, Any], arguments: list[str], progress: bool
) -> tuple[int, str, list[str]]:
    """Returns the exit status, the report or the error, and the messages before it."""
    with ExitStack() as cleanup:
        flags = [
            f"--{name.replace('_', '-')}" + ("" if value is True else f"={value}")
            for name, values in {**options, **_target(transport, cleanup)}.items()
            for value in (cast(list[object], values) if isinstance(values, list | tuple) else [values])
            if value is not None and value is not False
        ]
        command = [find_program(), action, "--output=json", *flags, *arguments]
        return await _run_command(transport, command, progress)


async def _run_command(
    transport: Transport, command: list[str], progress: bool
) -> tuple[int, str, list[str]]:
    messages: list[str] = []
    # Other users can read the arguments of a process, but not its environment.
    environment = {**os.environ, "FLOTILLA_API_KEY": transport.api_key or ""}
    try:
        process = subprocess.Popen(
            command,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            creationflags=CREATION_FLAGS,
        )
    except OSError as error:
        raise UnavailableError(f"cannot run {command[0]}: {error}") from error
    with process:
        try:
            result = await transport.runtime.run_blocking(
                lambda: _read_result(process.stdout or [], progress, messages)
            )
        except BaseException:
            process.kill()
            raise
    status = process.returncode
    return status, result.strip().removeprefix("flotilla: ") or f"exit status {status}", messages
