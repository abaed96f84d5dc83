"""Orders, totals, facets, typing errors and lines of searches, against a naive evaluator."""

import functools
import os
import random
import re
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

import flotilla_db
from flotilla_db import Collection, Text, agg, stage

Row = dict[str, Any]
Create = Callable[..., Collection]

WORDS = "red read bread shoe shoes show blue blues glue order border kubernetes kubectl sofa couch".split()
TYPED = [*WORDS, "sheo", "bleu", "ordre", "kubren", "kubernets", "inv", "inv1", "inv2041", "qqzzxx"]
SYNONYMS = {"sofa": "couch", "couch": "sofa"}
FIELDS = {"title": "text", "body": "text", "price": "integer", "brand": "keyword", "tags": "keyword"}


@functools.cache
def distance(a: str, b: str) -> int:
    if not a or not b:
        return len(a + b)
    costs = [distance(a[1:], b) + 1, distance(a, b[1:]) + 1, distance(a[1:], b[1:]) + (a[0] != b[0])]
    return min(costs + ([distance(a[2:], b[2:]) + 1] if a[:2] == b[1::-1] and len(a) > 1 else []))


@functools.cache
def is_variant(typed: str, word: str, is_prefix: bool, is_fuzzy: bool) -> bool:
    edits = min(len(typed) // 4, 2) if is_fuzzy and typed.isalpha() else 0
    starts = [word[:end] for end in range(1, len(word) + 1)] if is_prefix else [word]
    return any(start == typed or (edits > 0 and distance(typed, start) <= edits) for start in starts)


def has_part(row: Row, part: str, fields: list[str], is_fuzzy: bool) -> bool:
    *start, last = part.strip('+-"*').split()
    is_plain = not start and part[0] != "-"
    options = (part.endswith("*"), is_fuzzy and is_plain)
    for field in fields:
        words = row[field].split()
        # Only the titles have synonyms.
        synonyms = [b for a, b in SYNONYMS.items() if is_plain and is_variant(last, a, *options)]
        if field == "title" and set(synonyms) & set(words):
            return True
        for at in range(len(start), len(words)):
            if words[at - len(start) : at] == start and is_variant(last, words[at], *options):
                return True
    return False


def is_excluded(row: Row, parts: list[str]) -> bool:
    return any(has_part(row, part, ["title", "body"], False) for part in parts if part[0] == "-")


def has_words(row: Row, parts: list[str], text: Text) -> bool:
    required = [part for part in parts if part[0] == "+" or (text.operator == "all" and part[0] != "-")]
    optional = [part for part in parts if part not in required and part[0] != "-"]
    optional_min = max(int(len(optional) * text.min_match), 1) if text.min_match else int(not required)
    for fields in [["title"], ["body"]] if text.combination else [["title", "body"]]:
        found = [part for part in required + optional if has_part(row, part, fields, bool(text.fuzzy_auto))]
        if set(required) <= set(found) and len(found) - len(required) >= optional_min:
            return True
    return False


def random_row(rng: random.Random, key: int) -> Row:
    title, body = (rng.choices(WORDS, k=rng.randint(1, 3)) for _ in range(2))
    return {
        "key": key,
        "title": " ".join(title),
        # With these numbers, a prefix has more words than a search scores.
        "body": " ".join([*body, f"inv{2 * key}", f"inv{2 * key + 1}"]),
        "price": rng.randrange(200),
        "brand": f"b{min(rng.randrange(9), rng.randrange(9))}",
        "tags": rng.sample("xyz", rng.randrange(3)),
        "vector": [key, 0],
    }


def random_parts(rng: random.Random) -> list[str]:
    parts: list[str] = []
    for number, word in enumerate(rng.sample(TYPED, rng.randint(1, 3))):
        phrase = f'"{rng.choice(WORDS)} {word}"' if rng.random() < 0.2 else word
        star = "*" if rng.random() < (0.8 if word.startswith(("inv", "kubr")) else 0.2) else ""
        parts.append((rng.choice(["", "", "+", "-"]) if number else "") + phrase + star)
    return parts


@pytest.mark.parametrize("partitions", [1, 16])
def test_random_pages_equal_those_of_a_naive_evaluator(create: Create, partitions: int) -> None:
    rng = random.Random(partitions)
    settings = {"title": flotilla_db.TextSettings(synonyms="sofa, couch")}
    shop = create(dims=2, distance="euclidean", fields=FIELDS, text_settings=settings, partitions=partitions)
    rows = {key: random_row(rng, key) for key in range(1100)}
    shop.upsert(list(rows.values())[:900])
    shop.compact()
    shop.upsert(list(rows.values())[900:])
    for key in range(0, 1100, 50):
        rows[key]["title"] = rng.choice(WORDS)
        del rows[key + 1]
    shop.patch([flotilla_db.Patch(key, set={"title": rows[key]["title"]}) for key in range(0, 1100, 50)])
    shop.delete(range(1, 1100, 50))
    for _ in range(400 if os.environ.get("FLOTILLA_TEST_LONG") else 25):
        parts = random_parts(rng)
        mode: Any = rng.choice(
            [{}, {}, {"operator": "all"}, {"min_match": 0.7}, {"combination": "best_field"}]
        )
        text = Text(" ".join(parts), syntax=True, fuzzy_auto=rng.random() < 0.5, **mode)
        vector = [rng.randrange(1100) + 0.25, 0] if rng.random() < 0.3 else None
        price, brands = rng.choice([0, 0, 190]), rng.sample(range(9), rng.choice([2, 9]))
        allowed = [row for row in rows.values() if row["price"] >= price and not is_excluded(row, parts)]
        by_words = {row["key"] for row in allowed if has_words(row, parts, text)}
        selected = [row for row in allowed if int(row["brand"][1]) in brands]
        found: list[list[Row]] = []
        # Groups multiply the limit of the search by vector by their size.
        for among, nearest in [(selected, 100), (allowed, 100), (selected, 400)]:
            by_distance = sorted((abs(row["key"] - vector[0]), row["key"]) for row in among) if vector else []
            keys = by_words | {key for _, key in by_distance[:nearest]}
            found.append([row for row in among if row["key"] in keys])
        matches, of_all_brands, of_groups = found
        search = functools.partial(
            shop.search,
            vector,
            text=text,
            filter=f"price >= {price} and brand in {tuple(f'b{number}' for number in brands)}",
            exact=True,
            fields=[],
        )
        sign, offset = rng.choice([1, -1]), rng.choice([0, 7])
        for each in found:
            each.sort(key=lambda row, sign=sign: (sign * row["price"], row["key"]))
        facets = {"brand": agg.terms("brand").ignore_own_filter(), "tags": agg.terms("tags")}
        order: Any = {"order_by": "price", "descending": sign < 0, "offset": offset}
        page = search(**order, aggregations=facets, with_total=True)
        assert [hit.key for hit in page] == [row["key"] for row in matches[offset : offset + 10]], text
        assert (page.total, page.is_truncated, search(with_total=True).total) == (
            len(matches),
            False,
            page.total,
        )
        counts = {name: {each.value: each.count for each in page.aggregations[name]} for name in facets}
        assert counts["brand"] == Counter(row["brand"] for row in of_all_brands), text
        assert counts["tags"] == Counter(tag for row in matches for tag in row["tags"]), text
        groups: dict[str, list[int]] = {}
        for row in of_groups:
            groups.setdefault(row["brand"], []).append(row["key"])
        grouped = search(**order | {"offset": 1}, group_by="brand", group_size=4, limit=7)
        expected = [(brand, keys[:4]) for brand, keys in groups.items()][1:8]
        assert [(brand, [hit.key for hit in hits]) for brand, hits in grouped.groups] == expected, text
        ranked = {hit.key for hit in search(limit=100 if vector else 2000)}
        assert len(ranked) == min(len(matches), 100 if vector else 2000), text
        assert ranked <= {row["key"] for row in matches}, text


def test_rescoring_by_a_scan_sorts_all_matches(create: Create) -> None:
    shop = create(fields=FIELDS)
    shop.upsert([{"key": key, "title": "shoe" + " x" * (key // 100), "price": -key} for key in range(300)])
    assert shop.query(stage.rescore(stage.text("shoe"), by=stage.scan("price")))[0].key == 299
    assert shop.query(stage.rescore(stage.text("shoe").limit(50), by=stage.scan("price")))[0].key == 49
    assert [hit.key for hit in shop.search(order_by="price", filter="price > -9", limit=2)] == [8, 7]


def test_typing_errors_find_and_suggest_the_intended_words(create: Create) -> None:
    shop = create(fields={"title": "text:english"})
    titles = ["djnago framwork", *["django rest framework"] * 300, "Kubernetes operators", *["other"] * 900]
    shop.upsert([{"key": key, "title": title} for key, title in enumerate(titles)])
    assert shop.search(text=Text("djnago rest framwork", fuzzy_auto=True), limit=301)[-1].key == 0
    assert (
        shop.search(text="djnago rest framwork", with_suggestion=True).suggestion == "django rest framework"
    )
    assert shop.search(text="django rest", with_suggestion=True).suggestion is None
    assert shop.search(text="kuberntes", filter="key in (0, 1)", with_suggestion=True).suggestion is None
    hits = shop.search(text=Text("kubren", prefix_last=True, fuzzy_auto=True), highlight=True)
    assert [hit.highlights for hit in hits] == [["<em>Kubernetes</em> operators"]]


def test_lines_are_those_of_grep(create: Create) -> None:
    rng = random.Random(5)
    pieces = ["def ", "_iterable_class", "Iter", "able", "(x)", " ", "\n", "\n", "größe", "42", '"']
    texts = ["".join(rng.choices(pieces, k=rng.randrange(1, 25))) for _ in range(200)]
    code = create(fields={"text": "text/code", "file": "keyword"})
    code.upsert([{"key": key, "text": text, "file": "a.py"} for key, text in enumerate(texts)])
    patterns = [r"def \w+\(", r"^def|42$", r"(?i)ITERABLE\b", r"(größe|Iter)+able", r"\"\d{2}", r"^.{0,2}x"]
    for _ in ("growing", "sealed"):
        conditions = [(f'text regex "{pattern}"', pattern) for pattern in patterns]
        for condition, pattern in [*conditions, ('text ~ "*e(x)*"', r"e\(x\)")]:
            hits = code.search(filter=f'file regex "py$" and {condition}', lines=2, limit=200, fields=[])
            lines = [
                [each for each in enumerate(text.split("\n"), 1) if re.search(pattern, each[1])]
                for text in texts
            ]
            expected = [(key, each[:2], len(each[2:])) for key, each in enumerate(lines) if each]
            found = [
                (hit.key, [(line.number, line.text) for line in hit.lines], hit.more_lines) for hit in hits
            ]
            assert found == expected and found, condition
        code.compact()


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"filter": 'title regex "(a"', "lines": 1}, "unclosed group"),
        ({"filter": 'title regex "(a{99}){99}"', "lines": 1}, "the limit is 512"),
        ({"filter": " or ".join(['title regex "a"'] * 17), "lines": 1}, "the limit is 16"),
        ({"filter": 'price regex "1"', "lines": 1}, "regex needs text"),
        ({"filter": 'title regex "a"', "lines": 1001}, "0 to 1000"),
        ({"filter": "price > 1", "lines": 1}, "requires a filter such as"),
        ({"text": "a", "descending": True}, "requires order_by"),
        ({"text": "a", "order_by": "price", "rerank": "model"}, "cannot be combined"),
    ],
)
def test_bad_input_is_refused(create: Create, options: Row, reason: str) -> None:
    with pytest.raises(flotilla_db.InvalidArgumentError, match=reason):
        create(fields=FIELDS).search(**options)
