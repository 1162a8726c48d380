"""A pytest plugin that treats the package WATCHED as the project, and each of its tests as a run of a task."""

import os

import pytest

from greenworker.sharing.rules import WatchedRun
from greenworker.sharing.source import ProjectCode
from greenworker.sharing.tracers import Watch

runs = []
shared_sites = set()
watch = Watch(ProjectCode([os.environ["WATCHED"]]), lambda: runs[-1] if runs else None)
watch.is_thorough = True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    runs.append(WatchedRun("test", watch.count_run("test"), object, lambda hazard: None))
    try:
        with watch.watching(runs[-1]):
            return (yield)
    finally:
        shared_sites.update(runs.pop().sites)


def pytest_terminal_summary(terminalreporter):
    terminalreporter.write_line(f"watched {len(shared_sites)} lines that change shared state")
