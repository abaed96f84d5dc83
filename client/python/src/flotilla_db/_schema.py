"""Converts the short declarations of fields and vectors."""

from collections.abc import Mapping
from typing import Any

import msgspec

from ._models import CollectionSpec, Embedding, VectorParams

NEXT_SUFFIX = ".next"
"""During a change of the model, the new vector has the name of the present one with this suffix."""


def fields_to_json(fields: Mapping[str, str], types_name: str) -> dict[str, Any]:
    """Splits declarations such as `text:english/code` into the types, the languages and the analyzers."""
    message: dict[str, Any] = {types_name: {}}
    for name, declaration in fields.items():
        base, *options = str(declaration).split("/")
        kind, _, language = base.partition(":")
        if "code" in options:
            options.remove("code")
            message.setdefault("analyzers", {})[name] = {"code": True}
        if language:
            message.setdefault("languages", {})[name] = language
        message[types_name][name] = "_".join([kind, *options])
    return message


def _params(vector: int | Embedding | VectorParams) -> VectorParams:
    if isinstance(vector, Embedding):
        return VectorParams(embedding=vector)
    return vector if isinstance(vector, VectorParams) else VectorParams(vector)


def vector_params(vectors: Mapping[str, int | Embedding | VectorParams]) -> dict[str, VectorParams]:
    return {name: _params(vector) for name, vector in vectors.items()}


def has_embedding(vectors: Mapping[str, VectorParams]) -> bool:
    return any(params.embedding for params in vectors.values())


def derived_models(spec: CollectionSpec) -> dict[str, str]:
    """Returns the model of each derived vector."""
    return {name: params.embedding.model for name, params in spec.vectors.items() if params.embedding}


def spec_from_json(collection: Mapping[str, Any]) -> CollectionSpec:
    spec = collection["spec"]
    vectors = {
        name: {option: value for option, value in params.items() if value != "unspecified"}
        for name, params in spec["vectors"].items()
    }
    return msgspec.convert({**spec, "vectors": vectors}, CollectionSpec)
