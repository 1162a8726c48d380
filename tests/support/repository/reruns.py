"""A pytest plugin for scripts/test: exit with RERUN if only tests that are marked ``timing`` have failed.

Any other failure keeps pytest's exit code, and so does an error in a fixture or during collection.
"""

from __future__ import annotations

import os
from collections.abc import Generator

import pytest

RERUN = os.EX_TEMPFAIL


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Copy the marker to the report, which is all that the main process receives under xdist."""
    report = yield
    report.may_rerun = report.when == "call" and item.get_closest_marker("timing") is not None
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)  # so that its lines come after pytest's summary
def pytest_sessionfinish(session: pytest.Session) -> Generator[None]:
    yield
    stopped_early = session.shouldfail or session.shouldstop
    if session.exitstatus != pytest.ExitCode.TESTS_FAILED or stopped_early or hasattr(session.config, "workerinput"):
        return
    terminal = session.config.pluginmanager.get_plugin("terminalreporter")
    failures = terminal.stats.get("failed", []) + terminal.stats.get("error", [])
    if failures and all(getattr(report, "may_rerun", False) for report in failures):
        for report in failures:
            terminal.write_line(f"RERUN {report.nodeid}", yellow=True)
        session.exitstatus = RERUN
