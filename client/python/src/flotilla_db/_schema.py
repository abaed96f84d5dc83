"""Converts the short declarations of fields and vectors, and compares them with an existing collection."""

from collections.abc import Iterator, Mapping
from typing import Any, cast

import msgspec

from ._models import CollectionSpec, VectorParams


def fields_to_json(fields: Mapping[str, str]) -> tuple[dict[str, str], dict[str, str]]:
    """Splits declarations such as `text:english/ignore_accents` into the types and the languages."""
    types: dict[str, str] = {}
    languages: dict[str, str] = {}
    for name, declaration in fields.items():
        base, _, modifier = str(declaration).partition("/")
        kind, _, language = base.partition(":")
        types[name] = f"{kind}_{modifier}" if modifier else kind
        if language:
            languages[name] = language
    return types, languages


def vector_params(vectors: Mapping[str, int | VectorParams]) -> dict[str, VectorParams]:
    return {
        name: each if isinstance(each, VectorParams) else VectorParams(each) for name, each in vectors.items()
    }


def spec_from_json(collection: Mapping[str, Any]) -> CollectionSpec:
    spec = collection["spec"]
    vectors = {
        name: {option: value for option, value in params.items() if value != "unspecified"}
        for name, params in spec["vectors"].items()
    }
    return msgspec.convert({**spec, "vectors": vectors}, CollectionSpec)


def differences(wanted: Mapping[str, Any], actual: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Describes each entry of `wanted` that `actual` lacks, or has with another value."""
    for name, value in wanted.items():
        if isinstance(value, dict) and name in actual:
            yield from differences(cast(dict[str, Any], value), actual[name], f"{prefix}{name}.")
        elif actual.get(name) != value:
            yield f"{prefix}{name} is {actual.get(name)!r}, not {value!r}"
