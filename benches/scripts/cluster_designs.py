"""Counts the bytes that other designs of the clusters would read per search, before one of them is built.

  python cluster_designs.py --vectors base.npy --queries query.npy [--rows 250000]

The model has lists of the product's length, but it reads a fixed number of them and has no links. Each line shows the cheapest
setting with a recall@10 of 0.98. The vectors must have the length 1. Requires numpy.

lists    one list for each row, or a second one by the loss of SOAR (Sun et al., NeurIPS 2023)
routing  the sketches of all centroids, or a tree with two levels
codes    the rows with an estimate within 1.9 standard deviations of the tenth hit, with 1 bit and with 4 bits per value
"""
import argparse

import numpy as np

RECALL = 0.98
QUERIES = 400
PIECE_ROWS = 5_000


def distances(points, centres):
    """Omits the squared lengths of the points."""
    return (centres**2).sum(axis=1) - 2 * points @ centres.T


def by_pieces(rows, function):
    return np.concatenate([function(slice(start, start + PIECE_ROWS)) for start in range(0, rows, PIECE_ROWS)])


def kmeans(points, count):
    centres = points[np.random.default_rng(1).choice(len(points), count, replace=False)]
    for _ in range(5):
        # Without the scaling, short means attract most rows.
        directions = centres / np.linalg.norm(centres, axis=1, keepdims=True)
        nearest = by_pieces(len(points), lambda part: (points[part] @ directions.T).argmax(axis=1))
        for number in np.unique(nearest):
            centres[number] = points[nearest == number].mean(axis=0)
    return centres, nearest


def second_lists(points, centres, first):
    """Prefers a list with a residual that is orthogonal to the first one."""
    residuals = points - centres[first]
    residuals /= np.linalg.norm(residuals, axis=1, keepdims=True) + 1e-9
    parallel = (points * residuals).sum(axis=1, keepdims=True) - residuals @ centres.T
    loss = distances(points, centres) + parallel**2
    loss[np.arange(len(first)), first] = np.inf
    return loss.argmin(axis=1)


def scanned_rows(scores, assignments, truth):
    """Returns the mean number of rows in the best lists, or infinity if the recall is out of reach."""
    order = np.argsort(-scores, axis=1)
    ranks = np.where(np.isfinite(scores), order.argsort(axis=1), np.inf)
    found_at = np.min([np.take_along_axis(ranks, lists[truth], axis=1) for lists in assignments], axis=0)
    last = np.quantile(found_at, RECALL, method="higher")
    sizes = np.bincount(np.concatenate(assignments), minlength=scores.shape[1])
    return ((ranks <= last) @ sizes).mean() if np.isfinite(last) else np.inf


def unclear_rows(residuals, query, products, bits):
    """Returns the number of rows that their codes do not exclude."""
    step = residuals.std(axis=1, keepdims=True) * {1: 1.6, 4: 0.335}[bits]
    codes = np.floor(residuals / step).clip(-(2 ** (bits - 1)), 2 ** (bits - 1) - 1) + 0.5
    scales = (residuals**2).sum(axis=1) / (codes * residuals).sum(axis=1)
    errors = codes * scales[:, None] - residuals
    upper_bounds = products + errors @ query + 1.9 * np.linalg.norm(errors, axis=1) / len(query) ** 0.5
    return max(10, np.count_nonzero(upper_bounds >= np.sort(products)[-10]))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--vectors", required=True)
    parser.add_argument("--queries", required=True)
    parser.add_argument("--rows", type=int, default=250_000)
    options = parser.parse_args()
    points, queries = np.array(np.load(options.vectors, mmap_mode="r")[: options.rows]), np.load(options.queries)[:QUERIES]
    rows, dims = points.shape
    products = queries @ points.T
    truth = np.argpartition(-products, 10)[:, :10]
    centres, first = kmeans(points, rows // 64)
    directions = centres / np.linalg.norm(centres, axis=1, keepdims=True)
    scores = queries @ directions.T
    sketch_bytes = dims // 8 + 16

    def report(design, sketches, detail=""):
        print(f"{design:32} {sketches * sketch_bytes / 1000:6.0f} kB {detail}", flush=True)

    second = by_pieces(rows, lambda part: second_lists(points[part], centres, first[part]))
    report("lists: one", scanned_rows(scores, [first], truth))
    report("lists: two", scanned_rows(scores, [first, second], truth))

    report("routing and lists: all", len(centres) + scanned_rows(scores, [first], truth))
    tops, parents = kmeans(directions, int(len(centres) ** 0.5))
    top_ranks = np.argsort(-queries @ (tops / np.linalg.norm(tops, axis=1, keepdims=True)).T, axis=1).argsort(axis=1)
    costs = []
    for count in range(1, len(tops) + 1):
        is_reached = top_ranks[:, parents] < count
        lists = scanned_rows(np.where(is_reached, scores, -np.inf), [first], truth)
        costs.append((len(tops) + is_reached.sum(axis=1).mean() + lists, count))
    report("routing and lists: tree", min(costs)[0], f"with {min(costs)[1]} of {len(tops)} branches")

    rotation = np.linalg.qr(np.random.default_rng(1).standard_normal((dims, dims)))[0].astype("f4")
    counts = []
    for query, exact in zip(queries[:50], products):
        near = np.argpartition(-exact, 2_000)[:2_000]
        residuals = (points[near] - centres[first[near]] + 1e-9) @ rotation
        counts.append([unclear_rows(residuals, query @ rotation, exact[near], bits) for bits in (1, 4)])
    coarse, fine = np.mean(counts, axis=0)
    print(f"{'codes: 1 bit':32} {coarse * dims * 4 / 1000:6.0f} kB in {coarse:.0f} vectors")
    print(f"{'codes: 1 bit, and then 4 bits':32} {(coarse / 2 + fine * 4) * dims / 1000:6.0f} kB in {fine:.0f} vectors and {coarse:.0f} codes")


if __name__ == "__main__":
    main()
