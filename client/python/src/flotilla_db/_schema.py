"""Converts the short declarations of fields and vectors, and compares them with an existing collection."""

from collections.abc import Iterator, Mapping
from typing import Any, cast

import msgspec

from ._errors import AlreadyExistsError, warn
from ._models import CollectionSpec, Embedding, VectorParams
from ._values import to_json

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


def vector_shape(params: VectorParams) -> VectorParams:
    """Returns the parameters that determine the meaning of a vector."""
    embedding = params.embedding and msgspec.structs.replace(params.embedding, replaces=None, filling=None)
    return VectorParams(params.dims, params.distance, params.kind, embedding=embedding)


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


def check_schema(
    fields: Mapping[str, Any], vectors: Mapping[str, VectorParams], spec: Mapping[str, Any]
) -> None:
    """Also accepts the next model of a vector, and with a warning its former one."""
    shapes = {name: to_json(vector_shape(params), "") for name, params in vectors.items()}
    for name, params in vectors.items():
        if not params.embedding:
            continue
        model = params.embedding.model
        current = spec["vectors"].get(name, {}).get("embedding", {}).get("model")
        former = spec.get("annotations", {}).get(f"vector:former_model:{name}")
        if not any(differences(shapes[name], spec["vectors"].get(name + NEXT_SUFFIX, {}))):
            del shapes[name]
        elif model == former and model != current:
            warn(f"the model of collection {spec['name']!r} has changed from {model!r} to {current!r}")
            del shapes[name]
    if problems := "; ".join(differences({**fields, "vectors": shapes}, spec)):
        raise AlreadyExistsError(f"collection {spec['name']!r} has another schema: {problems}")
