"""Pictures as the input of models."""

import base64
from pathlib import Path

from ._hosts import FilePath


def picture(file: FilePath | bytes) -> str:
    """Returns a JPEG, PNG or WebP file as a data URL, which a model for pictures accepts in place of a text.

    For example, `photos.search(picture("cat.jpg"))` finds similar photos.
    """
    content = file if isinstance(file, bytes) else Path(file).read_bytes()
    return f"data:image/*;base64,{base64.b64encode(content).decode()}"
