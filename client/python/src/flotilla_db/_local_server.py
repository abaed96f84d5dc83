"""The server of an opened folder.

`flotilla open` keeps the server alive until its standard input ends. This process holds the other end of
that pipe, and forked children inherit it. So the server stops after the last of them, however they end.
"""

import os
import selectors
import subprocess
import sys
import threading
import weakref
from collections.abc import Sequence
from functools import cached_property
from typing import IO
from urllib.parse import urlsplit

import msgspec

from ._errors import UnavailableError
from ._hosts import FilePath
from ._program import CREATION_FLAGS, find_program
from ._runtime import Address


def _is_readable(file: IO[bytes], timeout: float) -> bool:
    # The default selector needs a file descriptor, and many concurrent calls can use all of them.
    with selectors.PollSelector() as selector:
        selector.register(file, selectors.EVENT_READ)
        return bool(selector.select(timeout))


def _release(process: "subprocess.Popen[bytes]", reader: IO[bytes], writer: IO[bytes]) -> None:
    with reader:
        writer.close()
        # The short wait covers a process that another thread is just starting. Windows has no `fork`.
        is_last_holder = sys.platform == "win32" or _is_readable(reader, 0.05)
    if is_last_holder:
        process.communicate()
    elif threading.main_thread().is_alive():
        threading.Thread(target=process.communicate, daemon=True).start()


class LoopbackPort(msgspec.Struct):
    """The output of `flotilla open --listen`."""

    url: str
    api_key: str
    console: str


class _Endpoint(msgspec.Struct):
    """The output of `flotilla open`: a Unix socket, or on Windows a URL with its key."""

    socket: str | None = None
    url: str = ""
    api_key: str | None = None

    def address(self, folder: str) -> Address:
        if self.socket:
            return Address(folder, socket_path=self.socket)
        url = urlsplit(self.url)
        assert url.hostname and url.port
        return Address(folder, url.netloc, url.hostname, url.port)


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
                creationflags=CREATION_FLAGS,
            )
        except OSError as error:
            reader.close()
            writer.close()
            raise UnavailableError(f"cannot run {command[0]}: {error}") from error
        assert process.stdout and process.stderr
        self._process = process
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
        endpoint = msgspec.json.decode(line, type=_Endpoint)
        self.address = endpoint.address(self._folder)
        self.api_key = endpoint.api_key

    def listen(self, *flags: str) -> LoopbackPort:
        # A command of its own needs no lock among threads and forked children.
        self.check_running()
        command = [find_program(), "open", self._folder, "--listen", *flags]
        result = subprocess.run(command, input=b"", capture_output=True, creationflags=CREATION_FLAGS)
        if result.returncode != 0:
            raise UnavailableError(result.stderr.decode(errors="replace").strip().removeprefix("flotilla: "))
        self.check_running()
        return msgspec.json.decode(result.stdout, type=LoopbackPort)

    @cached_property
    def port(self) -> LoopbackPort:
        return self.listen()

    def _has_ended(self) -> bool:
        if sys.platform == "win32":
            return self._process.poll() is not None
        # Unlike the exit status, the end of the output is also visible to forked children.
        return self._output.closed or _is_readable(self._output, 0)

    def check_running(self) -> None:
        if self._has_ended():
            log = os.path.join(self._folder, "server.log")
            raise UnavailableError(f"the server has stopped; see {log}, and open the folder again")
