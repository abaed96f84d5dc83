"""The position of a migration, in a file that survives a crash."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from .._errors import invalid
from .source import Cursor, Page


class Checkpoint(msgspec.Struct, frozen=True):
    source: str
    target_id: str
    cursor: Cursor = None
    copied: int = 0
    is_complete: bool = False

    @staticmethod
    def load(path: Path) -> Checkpoint | None:
        try:
            return msgspec.json.decode(path.read_bytes(), type=Checkpoint)
        except FileNotFoundError:
            return None
        except msgspec.DecodeError as error:
            raise invalid("checkpoint", f"{path} exists and is not a checkpoint: {error}") from None

    def after(self, page: Page) -> Checkpoint:
        copied = self.copied + page.count
        return Checkpoint(self.source, self.target_id, page.next, copied, is_complete=page.next is None)

    def save(self, path: Path) -> None:
        draft = path.with_name(f"{path.name}.new")
        with draft.open("wb") as file:
            file.write(msgspec.json.encode(self))
            file.flush()
            os.fsync(file.fileno())
        draft.replace(path)
