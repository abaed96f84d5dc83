"""Derives tokens from an API key, without a call."""

import base64
import hashlib
import re
import time
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import msgspec

from ._errors import invalid

_LIFETIME_S_MAX = 86_400


def derive_token(
    api_key: str,
    subject: str,
    *,
    lifetime_s: int = 900,
    role: Literal["read", "write"] = "read",
    collections: Sequence[str] | None = None,
    row_filter: str | None = None,
    values: Mapping[str, Any] | None = None,
    hidden_fields: Sequence[str] = (),
) -> str:
    """Signs a short-lived token with a part of the rights of a key. Requires `flotilla-db[tokens]`.

    Args:
        api_key: A key of the cluster. Keys created with `--file` cannot sign.
        subject: The name of the user.
        lifetime_s: At most 86,400.
        role: The key must have this role.
        collections: Names, or prefixes followed by `*`. Default: those of the key.
        row_filter: A filter in text form, in addition to that of the key.
        values: The values of `$token.NAME` in the row filter. Put all input of users here.
        hidden_fields: In addition to those of the key.
    """
    try:
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    except ImportError as error:
        raise ImportError("derive_token requires cryptography: pip install 'flotilla-db[tokens]'") from error

    key = re.fullmatch(r"(fl_[0-9a-f]+)_[0-9a-f]+", api_key.strip())
    if not key:
        raise invalid("api_key", "must have the form fl_ID_SECRET")
    if not 1 <= lifetime_s <= _LIFETIME_S_MAX:
        raise invalid("lifetime_s", f"must be 1 to {_LIFETIME_S_MAX}, got {lifetime_s}")
    claims = {
        "sub": subject,
        "exp": int(time.time() + lifetime_s),
        "role": role,
        "collections": collections,
        "row_filter": row_filter,
        "values": dict(values or {}),
        "hidden_fields": hidden_fields,
    }
    header = {"alg": "EdDSA", "kid": key[1]}
    message = ".".join(_base64(msgspec.json.encode(part)) for part in (header, claims))
    seed = hashlib.sha256(f"flotilla-token:{key[0]}".encode()).digest()
    return f"{message}.{_base64(Ed25519PrivateKey.from_private_bytes(seed).sign(message.encode()))}"


def _base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()
