"""The demo and the quick start of the README."""

import re
import shlex

from programs import ROOT, Process
from suite import free_port

# Replaces the default port with a free one.
WRAPPER = """#!/bin/sh
if [ "$1" = up ]; then
    exec {program} "$@" --port {port}
fi
exec {program} "$@" --to http://127.0.0.1:{port} 2>&1
"""


def quick_start(language):
    section = (ROOT / "README.md").read_text().split("\n## Quick start")[1].split("\n## ")[0]
    return "".join(re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL))


def lines_without_times(text):
    return [re.sub(r" in [\d.,]+ m?s", "", line).rstrip() for line in text.splitlines()]


def test_quick_start_prints_the_documented_results(platform_or_old_x86, folder, monkeypatch):
    wrapper = folder / "target/debug/flotilla"
    wrapper.parent.mkdir(parents=True)
    program = shlex.join(map(str, platform_or_old_x86.command))
    wrapper.write_text(WRAPPER.format(program=program, port=free_port()))
    wrapper.chmod(0o755)
    monkeypatch.setenv("TMPDIR", str(folder))
    script = f"trap 'kill $! 2> /dev/null || true' EXIT\n{quick_start('sh')}wait $! || true"
    with Process(["sh", "-ec", script]) as shell:
        output = lines_without_times(shell.finish())
    expected = lines_without_times(quick_start("text"))
    assert len(expected) > 10
    assert output[-len(expected) :] == expected


def test_demo(platform, folder):
    assert "All queries return the same results" in platform.run("demo", "--rows=1200")
