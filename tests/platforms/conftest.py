"""Runs each test for the selected parts. The names of its parameters determine the platforms."""

import os
import signal
import tempfile
from contextlib import chdir, suppress
from itertools import permutations
from pathlib import Path

import pytest

pytest.register_assert_rewrite("programs")

from programs import ARM, ARM_VARIANTS, NATIVE, OLD_X86, WINDOWS, processes_of  # noqa: E402


def pytest_addoption(parser):
    parser.addoption("--part", action="append", default=[], help="arm, windows, old-x86 or native")
    parser.addoption("--kills", type=int, default=100, help="number of kills during writes")


def pytest_generate_tests(metafunc):
    parts = metafunc.config.getoption("part")
    platforms = [platform for platform in (NATIVE, ARM, WINDOWS) if platform.name in parts]
    old_x86 = OLD_X86 if "old-x86" in parts else []
    pairs = dict.fromkeys(permutations([NATIVE, *platforms], 2))
    cases = {
        "platform": platforms,
        "platform_or_old_x86": platforms + old_x86,
        "variant": old_x86 + (ARM_VARIANTS if "arm" in parts else []),
        "writer,reader": list(pairs),
    }
    for names, values in cases.items():
        if names.split(",")[0] in metafunc.fixturenames:
            metafunc.parametrize(names, values, ids=lambda value: getattr(value, "name", None))


def pytest_collection_modifyitems(items):
    # Pytest would skip a test that applies to none of the parts, and a skip is a failure.
    items[:] = [item for item in items if "NOTSET" not in item.name]


@pytest.fixture
def folder():
    """A temporary folder, which is also the working directory."""
    with tempfile.TemporaryDirectory(prefix="flotilla-platforms-") as name, chdir(name):
        yield Path(name)
        # The private server of a folder is not a child of the test.
        for pid in processes_of(Path(name)):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@pytest.fixture
def data(folder):
    return folder / "my données 数据"
