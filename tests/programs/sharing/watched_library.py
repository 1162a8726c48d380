"""A pytest plugin that treats the package WATCHED as the project, and each of its tests as a run of a task."""

import os
from collections import Counter

import pytest

from greenworker.watch.shared_state import objects, variables
from greenworker.watch.shared_state.rules import WatchedRun
from greenworker.watch.shared_state.source import ProjectCode
from greenworker.watch.shared_state.tracers import Watch

runs = []
values_read = Counter()
watch = Watch(ProjectCode([os.environ["WATCHED"]]), lambda: runs[-1] if runs else None)
watch.is_thorough = True
assert watch.take_tool_id()
watch.start()


def read_and_count(frame, name, default):
    value = variables.read_variable(frame, name, default)
    values_read[value is not default] += 1
    return value


objects.read_variable = read_and_count


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    runs.append(WatchedRun("test", watch.count_run("test"), object, lambda hazard: None))
    try:
        return (yield)
    finally:
        watch.end(runs.pop())


def pytest_terminal_summary(terminalreporter):
    terminalreporter.write_line(f"read {values_read[True]} variables, and missed {values_read[False]}")
