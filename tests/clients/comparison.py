"""Comparisons of results. Scores may differ by `TOLERANCE`, and points with equal scores may have any order."""

import math

TOLERANCE = 1e-4


class Mismatch(AssertionError):
    """Flotilla's result differs from the result of the reference."""


def require(holds, subject, actual, expected):
    if not holds:
        raise Mismatch(f"{subject}\n  Flotilla:  {actual}\n  reference: {expected}")


def require_equal(subject, actual, expected):
    require(actual == expected, subject, actual, expected)


def is_close(a, b):
    """Compares numbers, or lists and dictionaries of them. The tolerance is relative for floats above 1."""
    if isinstance(a, dict) and isinstance(b, dict):
        return a.keys() == b.keys() and all(is_close(a[key], b[key]) for key in a)
    if isinstance(a, list) and isinstance(b, list):
        return len(a) == len(b) and all(map(is_close, a, b))
    if isinstance(a, float) and isinstance(b, float):
        return math.isclose(a, b, rel_tol=TOLERANCE, abs_tol=TOLERANCE)
    return a == b


def is_identical(a, b):
    """Compares JSON values with their types. For Python, `True`, `1` and `1.0` are equal."""
    if isinstance(a, dict) and isinstance(b, dict):
        return a.keys() == b.keys() and all(is_identical(a[key], b[key]) for key in a)
    if isinstance(a, list) and isinstance(b, list):
        return len(a) == len(b) and all(map(is_identical, a, b))
    return type(a) is type(b) and a == b


def ids(points):
    return [point["id"] for point in points]


def sort_value(point):
    return point["score"] if point["order_value"] is None else point["order_value"]


def summary(points):
    return [(point["id"], sort_value(point)) for point in points]


def compare_point(actual, expected):
    name = f"point {expected['id']}"
    require_equal("ID", actual["id"], expected["id"])
    require(
        is_close(sort_value(actual), sort_value(expected)),
        f"score or order value of {name}",
        sort_value(actual),
        sort_value(expected),
    )
    require(is_identical(actual["payload"], expected["payload"]), f"payload of {name}", actual["payload"], expected["payload"])
    vectors = [point["vectors"] for point in (actual, expected)]
    require(is_close(*vectors), f"vectors of {name}", *vectors)


def compare_in_order(actual, expected):
    require(ids(actual) == ids(expected), "points", summary(actual), summary(expected))
    for pair in zip(actual, expected):
        compare_point(*pair)


def compare_subset(actual, candidates, count):
    """Requires `count` different points of the candidates."""
    by_id = {point["id"]: point for point in candidates}
    found = set(ids(actual))
    require(
        len(found) == len(actual) == count and found <= by_id.keys(),
        f"{count} of these points",
        summary(actual),
        summary(candidates),
    )
    for point in actual:
        compare_point(point, by_id[point["id"]])


def compare_ranking(actual, ranking, limit, offset=0):
    """Compares a page with the whole ranking, so that a tie at an end of the page may select any of its points."""
    page = ranking[offset : offset + limit]
    require(is_close([*map(sort_value, actual)], [*map(sort_value, page)]), "ranking", summary(actual), summary(page))
    compare_subset(actual, ranking, len(page))


def compare_groups(actual, all_groups, limit, group_size):
    """Compares groups with all groups of the reference, which contain all their points."""
    best = [[sort_value(group["hits"][0]) for group in groups] for groups in (actual, all_groups[:limit])]
    require(is_close(*best), "best scores of the groups", *best)
    by_id = {group["id"]: group for group in all_groups}
    found = set(ids(actual))
    require(len(found) == len(actual) and found <= by_id.keys(), "groups", ids(actual), ids(all_groups))
    for group in actual:
        expected = by_id[group["id"]]
        compare_ranking(group["hits"], expected["hits"], group_size)
        compare_in_order(*([lookup] if lookup else [] for lookup in (group["lookup"], expected["lookup"])))
