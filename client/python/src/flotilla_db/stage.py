"""The stages of `Collection.query`. Each returns hits, best first, and can be the input of another stage."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal, TypeAlias

from ._errors import invalid
from ._filters import FilterLike
from ._models import Reranker, SearchedFields, Text
from ._scan import order_to_json
from ._values import (
    Expression,
    Key,
    SparseVector,
    Vector,
    is_column,
    key_to_json,
    present,
    vector_rows,
    vector_to_json,
)

Example: TypeAlias = Key | Vector
"""A vector, or the key of a record. The hits do not include such a record."""


class Stage(Expression):
    """A step of a query. Its methods return a changed copy."""

    def where(self, filter: FilterLike) -> "Stage":
        """Adds a filter for this stage and all its inputs."""
        if "filter" in self.message:
            filter = {"all": [self.message["filter"], filter]}
        return Stage({**self.message, "filter": filter})

    def statistics_filter(self, filter: FilterLike) -> "Stage":
        """Weights words, or a sparse vector with IDF, only by these records. Does not apply to the inputs."""
        return Stage({**self.message, "statistics_filter": filter})

    def limit(self, limit: int) -> "Stage":
        """1 to 10,000 hits. Default: 10 for the last stage, and 100 for an input."""
        return Stage({**self.message, "limit": limit})

    def score_threshold(self, score: float) -> "Stage":
        """Keeps the hits with at least this score."""
        return Stage({**self.message, "score_threshold": score})


class VectorStage(Stage):
    """A stage that searches a vector index."""

    def effort(
        self,
        *,
        ef: int | None = None,
        oversampling: float | None = None,
        target_recall: float | None = None,
        exact: bool = False,
    ) -> Stage:
        """Overrides the target recall of the collection. The arguments are those of `Collection.search`."""
        candidates = present(ef=ef, oversampling=oversampling) or None
        effort = present(candidates=candidates, target_recall=target_recall, exact=exact or None) or None
        ((kind, source),) = self.message["source"].items()
        return Stage({"source": {kind: {**source, "effort": effort}}})


def _example(example: Example, field: str, row: int | None = None) -> dict[str, Any]:
    if is_column(example) or isinstance(example, SparseVector):
        return {"vector": vector_to_json(example, field, row)}
    return {"key": key_to_json(example, field, row)}


def _examples(examples: Iterable[Example], field: str) -> list[dict[str, Any]]:
    return [_example(example, field, row) for row, example in enumerate(vector_rows(examples, field))]


def nearest(vector: Vector | str, *, vector_name: str | None = None) -> VectorStage:
    """The records nearest to a vector of the shape (dims,), a multivector, a `SparseVector` or a text."""
    query = {"text": vector} if isinstance(vector, str) else {"vector": vector_to_json(vector, "vector")}
    return VectorStage({"source": {"nearest": present(**query, vector_name=vector_name)}})


def text(
    query: str,
    field: str | None = None,
    *,
    fields: SearchedFields | None = None,
    combination: Literal["bm25f", "best_field"] | None = None,
    operator: Literal["any", "all"] | None = None,
    phrase: bool = False,
    prefix_last: bool = False,
    fuzzy_edits: int | None = None,
    fuzzy_auto: bool | None = None,
    syntax: bool | None = None,
    min_match: float | None = None,
    keep_stop_words: bool | None = None,
) -> Stage:
    """A full-text search. See `Text`."""
    source = Text(
        query,
        field,
        fields=fields,
        combination=combination,
        operator=operator,
        phrase=phrase,
        prefix_last=prefix_last,
        fuzzy_edits=fuzzy_edits,
        fuzzy_auto=fuzzy_auto,
        syntax=syntax,
        min_match=min_match,
        keep_stop_words=keep_stop_words,
    )
    return Stage({"source": {"text": source}})


def scan(
    order_by: str | Sequence[str] = "",
    *,
    descending: bool | Sequence[bool] = False,
    order_from: object = None,
) -> Stage:
    """Records in the order of `Collection.scan`, all with the score 1."""
    return Stage({"source": {"scan": order_to_json(order_by, descending, order_from)}})


def sample(seed: int) -> Stage:
    """A uniform random sample. The same seed selects the same records."""
    return Stage({"source": {"sample": {"seed": seed}}})


def recommend(
    positive: Iterable[Example],
    negative: Iterable[Example] = (),
    *,
    strategy: Literal["average_vector", "best_score", "sum_scores"] = "average_vector",
    vector_name: str | None = None,
) -> VectorStage:
    """Records similar to the positive examples and unlike the negative ones, at most 100 together."""
    objective = {
        "positive": _examples(positive, "positive"),
        "negative": _examples(negative, "negative"),
        "strategy": strategy,
    }
    return VectorStage({"source": {"examples": present(recommend=objective, vector_name=vector_name)}})


def discover(
    context: Iterable[tuple[Example, Example]],
    *,
    target: Example | None = None,
    vector_name: str | None = None,
) -> VectorStage:
    """Records on the positive side of pairs `(positive, negative)`, and then near the target."""
    pairs = [
        {"positive": _example(positive, "context", row), "negative": _example(negative, "context", row)}
        for row, (positive, negative) in enumerate(context)
    ]
    objective = present(context=pairs, target=None if target is None else _example(target, "target"))
    return VectorStage({"source": {"examples": present(discover=objective, vector_name=vector_name)}})


def fuse(
    *inputs: Stage,
    method: Literal["rank", "distribution", "weighted"] = "rank",
    weights: Sequence[float] | None = None,
    k: int | None = None,
) -> Stage:
    """Merges the hits of 1 to 64 inputs. By rank, each contributes `1 / (k + rank / weight)`, with k = 60."""
    return Stage({"fuse": {"inputs": inputs, method: present(weights=weights, k=k)}})


def formula(
    expression: str,
    *inputs: Stage,
    conditions: Mapping[str, FilterLike] | None = None,
    defaults: Mapping[str, Any] | None = None,
) -> Stage:
    """Scores the hits by an expression such as `$score + 0.1 * stars + $in_stock`.

    `$name` is 1 if that condition holds, else 0. `defaults` contains values for missing fields and scores.
    """
    options = present(expression=expression, inputs=inputs, conditions=conditions, defaults=defaults)
    return Stage({"formula": options})


def rescore(*inputs: Stage, by: Stage, filter: FilterLike | None = None) -> Stage:
    """Scores the hits again by a source such as `nearest`. Omits hits that fail it or `filter`.

    By a `scan`, it sorts all matches of a full-text or hybrid input without a limit.
    """
    if list(by.message) != ["source"]:
        raise invalid("by", f"must be a source without inputs, filter or limit, got {list(by.message)}")
    return Stage({"rescore": present(inputs=inputs, by=by.message["source"], filter=filter)})


def rerank(*inputs: Stage, by: str | Reranker) -> Stage:
    """Scores at most 1,000 hits again with a model that reads the query and the text of each record."""
    return Stage({"rerank": {"inputs": inputs, "by": Reranker(by) if isinstance(by, str) else by}})


def diversify(input: Stage, diversity: float = 0.5, *, vector_name: str | None = None) -> Stage:
    """Maximal marginal relevance over at most 1,000 hits. `diversity` is 0 (only the score counts) to 1."""
    return Stage({"diversify": present(input=input, diversity=diversity, vector_name=vector_name)})
