"""Each source resumes after a crash, and has the scores and filters that the documentation shows."""

import math
import multiprocessing
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import numpy
import pytest

import flotilla_db
from databases import DATABASES, DISTANCES

PAGE = (Path(__file__).parents[3] / "docs/src/migration.md").read_text("utf-8")
VECTORS = numpy.random.default_rng(1).normal(size=(41, 8)).astype("f4")
DELETED = 3


def filled(name, distance):
    """Inserts the keys 0 to 39 out of order, and deletes one."""
    source = DATABASES[name]()
    keys = [n * 7 % 40 for n in range(40)]
    rows = [{"id": key, "v": VECTORS[key].tolist(), "color": ["red", "blue", None][key % 3]} for key in keys]
    source.fill(rows, source.metrics[DISTANCES.index(distance)])
    source.delete(DELETED)
    return source


def documented(section, name):
    row = re.search(rf"^\| {name} \|(.*)\|$", PAGE.partition(f"## {section}\n")[2], re.M)
    return [cell.strip(" `") for cell in row[1].split("|")]


@pytest.mark.parametrize("distance", DISTANCES)
@pytest.mark.parametrize("name", DATABASES)
def test_scores_and_filters_convert_as_documented(db, name, distance):
    source = filled(name, distance)
    copy = flotilla_db.migrate(source.client, "items", db, batch_size=13).collection
    formula = documented("Scores", name)[DISTANCES.index(distance)]
    hits = source.search(VECTORS[40].tolist())
    expected = {key: eval(formula, {"x": x, "sqrt": math.sqrt}) for key, x in hits.items()}
    assert {hit.key: hit.score for hit in copy.search(VECTORS[40], limit=5)} == pytest.approx(expected, abs=1e-4)
    _, matches_missing, condition = documented("Filters", name)
    assert copy.count(condition) == source.count_not_red() == {"yes": 26, "no": 13}[matches_missing]


def migrate_until_killed(name):
    db = flotilla_db.open("data")

    def kill(record):
        return os.kill(os.getpid(), signal.SIGKILL) if db["items"].count() == 20 else record

    flotilla_db.migrate(filled(name, "dot").client, "items", db, batch_size=10, transform=kill)


@pytest.mark.parametrize("name", DATABASES)
def test_killed_migration_resumes_in_another_process(db, name):
    process = multiprocessing.get_context("spawn").Process(target=migrate_until_killed, args=[name], daemon=True)
    process.start()
    process.join(120)
    assert process.exitcode == -signal.SIGKILL
    report = flotilla_db.migrate(DATABASES[name]().client, "items", db, batch_size=7)
    assert (report.records, report.written) == (39, 19)
    vectors = report.collection.scan(with_vectors=True).to_numpy()
    assert numpy.array_equal(vectors, numpy.delete(VECTORS[:40], DELETED, axis=0))


def test_example_prints_the_shown_output(db):
    program, output = re.findall(r"^```\w+\n(.*?)^```$", PAGE, re.M | re.S)
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=120) == output
