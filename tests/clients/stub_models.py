"""Texts, and embeddings for them that need no model. The tests of the frameworks compute their expected scores from these."""

import math
import re
import zlib
from collections import Counter

# Each dimension of a dense vector counts the words of one topic.
TOPICS = [{"disk", "disks", "volume"}, {"network", "router", "packets"}, {"certificate", "key"}]
DIMS = len(TOPICS) + 1

# The text, topic and year of each article. No two texts have the same dense vector.
ARTICLES = [
    ("resize the disk", "storage", 2021),
    ("the disk volume is full error e28", "storage", 2022),
    ("copy the disk volume over the network", "storage", 2023),
    ("the router drops packets error", "network", 2024),
    ("rotate certificate key and backup key", "security", 2025),
]
TEXTS = [text for text, _, _ in ARTICLES]


def words(text):
    return re.findall(r"\w+", text.lower())


def dense(text):
    """Returns a dense vector. Its last dimension is constant, so the vector is never zero."""
    return [float(sum(word in topic for word in words(text))) for topic in TOPICS] + [0.5]


def sparse(text):
    """Returns the indices and values of a sparse vector. As with real BM25 encoders, the indices are unsorted hashes of words."""
    counts = Counter(zlib.crc32(word.encode()) for word in words(text))
    return list(counts), [float(count) for count in counts.values()]


def best_first(scores):
    return dict(sorted(scores.items(), key=lambda item: -item[1]))


def cosine_scores(query, texts=TEXTS):
    """Returns the cosine similarity of each text to the query, best first."""

    def cosine(a, b):
        return sum(x * y for x, y in zip(a, b)) / math.hypot(*a) / math.hypot(*b)

    return best_first({text: cosine(dense(query), dense(text)) for text in texts})


def sparse_scores(query, texts=TEXTS, *, idf):
    """Returns the dot product for each text that contains a word of the query, best first. `texts` is the whole collection."""

    def weight(word):
        count = sum(word in words(text) for text in texts)
        return math.log(1 + (len(texts) - count + 0.5) / (count + 0.5)) if idf else 1.0

    scores = {text: sum(weight(word) * words(text).count(word) for word in words(query)) for text in texts}
    return best_first({text: score for text, score in scores.items() if score > 0})


def rrf_scores(*rankings):
    """Returns the scores of reciprocal rank fusion with Qdrant's default constant, best first."""
    scores = Counter()
    for ranking in rankings:
        for rank, text in enumerate(ranking):
            scores[text] += 1 / (rank + 2)
    return best_first(scores)


def assert_ranking(hits, expected):
    """Compares a list of (text, score) with the expected score of each text. Hits with equal scores may have any order."""
    scores = [score for _, score in hits]
    assert scores == sorted(scores, reverse=True), hits
    assert sorted(text for text, _ in hits) == sorted(expected), (hits, expected)
    assert all(math.isclose(score, expected[text], abs_tol=1e-4) for text, score in hits), (hits, expected)
