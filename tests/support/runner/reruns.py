"""A pytest plugin: fail a test that missed a speed check with TooSlow, and exit with RERUN if nothing else failed.

Any other failure keeps pytest's exit code, and so does an error in a fixture or during collection.
"""

from __future__ import annotations

import os
from collections.abc import Generator

import pytest

from tests.support import speed

RERUN = os.EX_TEMPFAIL


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    """Report the test's misses once it has ended. Any other failure takes precedence."""
    with speed.recording() as misses:
        try:
            yield
        except (pytest.skip.Exception, pytest.xfail.Exception):
            if not misses:
                raise
        except BaseException as exc:
            for miss in misses:
                exc.add_note(f"It was also too slow: {miss}")
            raise
    if misses:
        raise speed.TooSlow("\n".join(misses))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Note the kind of failure in the report, which is all that the main process receives under xdist."""
    report = yield
    report.may_rerun = report.when == "call" and call.excinfo is not None and call.excinfo.type is speed.TooSlow
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)  # so that its lines come after pytest's summary
def pytest_sessionfinish(session: pytest.Session) -> Generator[None]:
    yield
    stopped_early = session.shouldfail or session.shouldstop
    if session.exitstatus != pytest.ExitCode.TESTS_FAILED or stopped_early or hasattr(session.config, "workerinput"):
        return
    terminal = session.config.pluginmanager.get_plugin("terminalreporter")
    failures = terminal.stats.get("failed", []) + terminal.stats.get("error", [])
    slow = [report for report in failures if getattr(report, "may_rerun", False)]
    may_rerun = 0 < len(slow) == len(failures)
    for report in slow:
        terminal.write_line(f"{'RERUN' if may_rerun else 'SLOW'} {report.nodeid}", yellow=True)
    if may_rerun:
        session.exitstatus = RERUN
