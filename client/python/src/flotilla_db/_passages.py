"""Splits Markdown and plain text into passages that fit the length limit of an embedding model."""

import collections
import hashlib
import itertools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ._errors import invalid
from ._hosts import FilePath

# Only the server has the tokenizer. Unlike a number of characters, this estimate also fits code and Chinese.
_TOKEN = re.compile(r"[A-Za-z]{1,5}|\d{1,2}|\S")
_HEADING = re.compile(r"#{1,6}[ \t]+(.*)")
_FENCE = re.compile(r" *(`{3,}(?!.*`)|~{3,})")
# The end of a paragraph, of a sentence, of a line and of a word, in the order of preference.
_BREAKS = [re.compile(pattern) for pattern in (r"\n[ \t]*\n", r"[.!?]\s|[。！？]", r"\n", r"\s")]


def read_passages(
    folder: FilePath, pattern: str = "**/*.md", *, max_tokens: int = 200
) -> list[dict[str, Any]]:
    """Returns the passages of the UTF-8 files in a folder, as rows for `Collection.replace`.

    Each row has a `text`, its `file` (including `folder`), its first `line` and the `heading` above it.
    Its `key` depends on the file and the text, so the server does not embed unchanged passages again.

    Args:
        pattern: Selects the files, as in `Path.glob`. Names that start with a dot are skipped.
        max_tokens: The estimated length limit of a passage. Each Markdown heading also starts a passage.

    Raises:
        InvalidArgumentError: No file matches, or a file is not UTF-8.
    """
    if max_tokens < 1:
        raise invalid("max_tokens", f"must be at least 1, got {max_tokens}")
    root = Path(folder).expanduser()
    files = [
        path
        for path in sorted(root.glob(pattern))
        if path.is_file() and not any(part.startswith(".") for part in path.relative_to(root).parts)
    ]
    # With an empty result, a misspelled folder would make `replace` delete all passages.
    if not files:
        raise invalid("folder", f"no file in {root.absolute()} matches {pattern!r}")
    return [row for path in files for row in _rows(path, max_tokens)]


def _rows(path: Path, max_tokens: int) -> Iterator[dict[str, Any]]:
    try:
        content = path.read_text("utf-8-sig")
    except UnicodeDecodeError as error:
        raise invalid("folder", f"{path} is not UTF-8 text: {error}") from None
    file = path.as_posix()
    occurrences = collections.Counter[str]()
    line = 1
    for heading, section in _sections(content):
        for part in _split(section, max_tokens):
            if text := part.strip():
                occurrences[text] += 1
                digest = hashlib.sha256(f"{file}\n{occurrences[text]}\n{text}".encode()).hexdigest()
                first_line = line + part.count("\n", 0, part.index(text))
                yield {"key": digest[:24], "file": file, "line": first_line, "heading": heading, "text": text}
            line += part.count("\n")


def _sections(content: str) -> Iterator[tuple[str, str]]:
    """Yields the heading and the whole text of each section. Consecutive headings share a section."""
    heading = ""
    open_fence = ""
    has_body = False
    lines: list[str] = []
    for line in content.splitlines(keepends=True):
        if not open_fence and (match := _HEADING.match(line)):
            if has_body:
                yield heading, "".join(lines)
                lines = []
            heading = match[1].strip()
            has_body = False
        elif line.strip():
            has_body = True
        if (fence := _FENCE.match(line)) and fence[1].startswith(open_fence):
            open_fence = "" if open_fence else fence[1]
        lines.append(line)
    yield heading, "".join(lines)


def _split(text: str, max_tokens: int) -> Iterator[str]:
    """Yields consecutive parts, which together are the whole text."""
    start = 0
    while excess := next(itertools.islice(_TOKEN.finditer(text, start), max_tokens, None), None):
        end = excess.start()
        # An earlier break would leave a passage with little more than a heading.
        earliest = start + (end - start) // 3
        for pattern in _BREAKS:
            if breaks := list(pattern.finditer(text, earliest, end)):
                end = breaks[-1].end()
                break
        yield text[start:end]
        start = end
    yield text[start:]
