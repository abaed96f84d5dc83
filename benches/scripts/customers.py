"""Measures many customers in one collection: the cost of their field in a load, and a search within the rows of one of them.

  python customers.py --bin FLOTILLA --rows 500000 --customers 5000

Loads the same random vectors without and with the field, and those of one customer into a collection of their own. Each search selects
another customer. Prints the server's CPU time and the recall. Requires what sweep.py requires.
"""
import argparse

import numpy as np
from sweep import loaded_server, unit

QUERIES = 1_000


def measure(collection, cpu_s, searches):
    """`searches` contains queries with their filters and their true neighbours."""
    before_s = cpu_s()
    found = sum(len({hit.key for hit in collection.search(query, filter=condition, fields=[])} & truth) for query, condition, truth in searches)
    return f"recall {found / 10 / len(searches):.3f}, {1000 * (cpu_s() - before_s) / len(searches):.2f} ms per search"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", required=True)
    parser.add_argument("--rows", type=int, default=500_000)
    parser.add_argument("--customers", type=int, default=5_000)
    options = parser.parse_args()
    random = np.random.default_rng(1)
    vectors, queries = (unit(random.standard_normal((rows, 384), "f4")) for rows in (options.rows, QUERIES))
    owners = random.permutation(options.rows) % options.customers
    nearest = lambda query, keys: set(keys[np.argsort(vectors[keys] @ -query)[:10]].tolist())

    with loaded_server(options.bin, 1, vectors, {}) as (_, cpu_s):
        print(f"load without the field: {cpu_s():.1f} CPU s", flush=True)
    with loaded_server(options.bin, 1, vectors, {"customer": np.char.add("c", owners.astype(str))}) as server:
        print(f"load with the field: {server[1]():.1f} CPU s", flush=True)
        searches = [(query, f'customer = "c{owner}"', nearest(query, np.flatnonzero(owners == owner))) for query, owner in zip(queries, owners)]
        for label in "first", "second":
            print(f"shared collection, {label} pass: {measure(*server, searches)}", flush=True)
    own = np.arange(options.rows // options.customers)
    with loaded_server(options.bin, 1, vectors[own], {}) as server:
        print(f"own collection: {measure(*server, [(query, None, nearest(query, own)) for query in queries])}")


if __name__ == "__main__":
    main()
