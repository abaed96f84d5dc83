"""Loads `cases.yaml`, and compares the outcome of a step with the expected one."""

from pathlib import Path

import yaml

_FILE = yaml.safe_load(Path(__file__).with_name("cases.yaml").read_text(encoding="utf-8"))
CASES = _FILE["cases"]
_STEPS = [step for group in CASES.values() for steps in group.values() for step in steps]
SUCCESSFUL_STEPS = [step for step in _STEPS if "call" in step and "fails" not in step]
STEP_KEYS = {"call", "with", "returns", "fails", "faults", "always", "attempts", "attempts_max", "reads"}


def create_collection(server, name, **spec):
    """Creates the collection that each case starts with."""
    server.call("collections/create", {"spec": _FILE["spec"] | spec | {"name": name}})
    server.call("records/upsert", {"collection": name, "records": _FILE["records"]})


def reset_records(runner, name):
    keys = [record["key"] for record in runner.call("records/scan_stream", {"collection": name})]
    runner.call("records/delete", {"collection": name, "keys": keys})
    runner.call("records/upsert", {"collection": name, "records": _FILE["records"]})


def run_step(runner, step, variables):
    assert set(step) <= STEP_KEYS, f"unknown key in {step}"
    outcome = runner.outcome(step["call"], substitute(step.get("with", {}), variables))
    key = "fails" if "fails" in step else "returns"
    is_expected = key in outcome and (key not in step or matches(step[key], outcome[key], variables))
    assert is_expected, f"{runner.client}\nstep: {step}\noutcome: {outcome}"


def substitute(value, variables):
    match value:
        case dict():
            return {name: substitute(item, variables) for name, item in value.items()}
        case list():
            return [substitute(item, variables) for item in value]
        case str() if value.startswith("$"):
            return variables[value]
    return value


def matches(expected, actual, variables):
    """Whether `actual` has the expected parts. Stores the values of new variables."""
    match expected, actual:
        case {"contains": part}, str():
            return part in actual
        case dict(), dict():
            return all(
                name in actual and matches(item, actual[name], variables) for name, item in expected.items()
            )
        case list(), list() if len(expected) == len(actual):
            return all(matches(*pair, variables) for pair in zip(expected, actual, strict=True))
        case str(), _ if expected.startswith("$"):
            return variables.setdefault(expected, actual) == actual
    # Without the type, 1, 1.0 and true would be equal.
    return type(expected) is type(actual) and expected == actual
