"""The server of an opened folder.

`flotilla open` keeps the server alive until its standard input ends. This process holds the other end of
that pipe, and forked children inherit it. So the server stops after the last of them, however they end.
"""

import os
import selectors
import subprocess
import threading
import weakref
from collections.abc import Sequence
from functools import cached_property
from typing import IO

import msgspec

from ._errors import UnavailableError
from ._hosts import FilePath
from ._program import find_program
from ._runtime import Address


def _is_readable(file: IO[bytes], timeout: float) -> bool:
    # The default selector needs a file descriptor, and many concurrent calls can use all of them.
    with selectors.PollSelector() as selector:
        selector.register(file, selectors.EVENT_READ)
        return bool(selector.select(timeout))


def _release(process: "subprocess.Popen[bytes]", reader: IO[bytes], writer: IO[bytes]) -> None:
    with reader:
        writer.close()
        # The short wait covers a process that another thread is just starting.
        is_last_holder = _is_readable(reader, 0.05)
    if is_last_holder:
        process.communicate()
    elif threading.main_thread().is_alive():
        threading.Thread(target=process.communicate, daemon=True).start()


class LoopbackPort(msgspec.Struct):
    """The output of `flotilla open --listen`."""

    url: str
    api_key: str
    console: str


class LocalServer:
    def __init__(self, folder: FilePath, config: FilePath | None, models: Sequence[str]) -> None:
        self._folder = os.path.abspath(os.path.expanduser(folder))
        command = [find_program(), "open", self._folder, *(["--config", config] if config else [])]
        command += [f"--model={name}" for name in ([models] if isinstance(models, str) else models)]
        read_end, write_end = os.pipe()
        reader = os.fdopen(read_end, "rb", buffering=0)
        writer = os.fdopen(write_end, "wb", buffering=0)
        try:
            # In a session of its own, the command does not receive the Ctrl-C of a terminal or a notebook.
            process = subprocess.Popen(
                command,
                0,
                stdin=reader,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                start_new_session=True,
            )
        except OSError as error:
            reader.close()
            writer.close()
            raise UnavailableError(f"cannot run {command[0]}: {error}") from error
        assert process.stdout and process.stderr
        self._output = process.stdout
        self.close = weakref.finalize(self, _release, process, reader, writer)
        try:
            line = self._output.readline()
            if not line:
                reason = process.stderr.read().decode(errors="replace").strip().removeprefix("flotilla: ")
                raise UnavailableError(f"cannot open {self._folder}: {reason}", field="folder")
        except BaseException:
            process.kill()
            self.close()
            raise
        self.address = Address(self._folder, socket_path=msgspec.json.decode(line)["socket"])

    def listen(self, *flags: str) -> LoopbackPort:
        # A command of its own needs no lock among threads and forked children.
        self.check_running()
        command = [find_program(), "open", self._folder, "--listen", *flags]
        result = subprocess.run(command, input=b"", capture_output=True, check=False)
        if result.returncode != 0:
            raise UnavailableError(result.stderr.decode(errors="replace").strip().removeprefix("flotilla: "))
        self.check_running()
        return msgspec.json.decode(result.stdout, type=LoopbackPort)

    @cached_property
    def port(self) -> LoopbackPort:
        return self.listen()

    def check_running(self) -> None:
        # Unlike the exit status, the end of the output is also visible to forked children.
        if self._output.closed or _is_readable(self._output, 0):
            log = os.path.join(self._folder, "server.log")
            raise UnavailableError(f"the server has stopped; see {log}, and open the folder again")
