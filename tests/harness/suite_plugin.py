"""The pytest hooks of all suites. `run_pytest` in .ci/tools.sh loads them."""

import fcntl
import gc
import signal
from pathlib import Path

import pytest
from suite import IS_LONG, skip_error

ROOT = Path(__file__).resolve().parents[2]


def pytest_configure():
    # By default, SIGTERM ends Python without the teardown of fixtures. Pytest handles it like Ctrl-C with this handler.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_collection(session):
    # Each worker imports all modules. With the lock, only the first one compiles them.
    with session.config.inipath.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        # The imports create millions of permanent objects, which each full garbage collection would visit.
        gc.disable()
        try:
            return (yield)
        finally:
            gc.freeze()
            gc.enable()


def pytest_collection_modifyitems(config, items):
    lines = (ROOT / "tests/long-only.txt").read_text().splitlines()
    long_only = set() if IS_LONG else {line.partition(": ")[0] for line in lines}

    def is_selected(item):
        name = f"{config.rootpath.relative_to(ROOT)}/{item.nodeid}"
        return long_only.isdisjoint([name, name.partition("[")[0]])

    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = filter(is_selected, items)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return fail_unlisted_skip(item, (yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector):
    return fail_unlisted_skip(collector, (yield))


def fail_unlisted_skip(node, report):
    # Pytest also reports an expected failure as skipped.
    if report.skipped and not hasattr(report, "wasxfail"):
        _, _, reason = report.longrepr
        if error := skip_error(f"{node.config.rootpath.relative_to(ROOT)}/{node.nodeid}", reason):
            report.outcome = "failed"
            report.longrepr = error
    return report
