"""The hooks behind ``pytest --watch-shared-state``, which ``testing/plugin`` loads for that flag."""

from __future__ import annotations

from typing import Any

import pytest

from greenworker.watch.celery_runs import CeleryWatch
from greenworker.watch.summary import WatchSummary, export

XDIST_KEY = "greenworker_shared_state"


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(WatchPlugin())


class WatchPlugin:
    """Watches the tests, prints the summary, and fails the session if there are findings."""

    def __init__(self) -> None:
        self._watch = CeleryWatch(in_tests=True)
        self._summary = WatchSummary()

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        if seen := getattr(node, "workeroutput", {}).get(XDIST_KEY):  # a process that has crashed has none
            self._summary.add(seen)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if hasattr(session.config, "workeroutput"):
            session.config.workeroutput[XDIST_KEY] = export(self._watch)
            return
        self._summary.add(export(self._watch))
        if self._summary.failures and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        has_failed = bool(self._summary.failures)
        terminalreporter.section("shared state: FAILED" if has_failed else "shared state", red=has_failed)
        for line in self._summary.lines():
            terminalreporter.write_line(line)
