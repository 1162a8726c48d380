"""A pytest plugin for scripts/test: records each test's outcome and cost, resumes runs, and limits process starts.

Only the main process writes, one line for each finished test, so an interruption loses only the running ones.
Resuming never repeats a test that has failed: a second try could hide a lost task.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections import Counter, defaultdict
from collections.abc import Generator, Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support.runner.selection import keep_only

KEPT_FILES = 50
SHOWN_ROWS = 20
# These are cheap, and how often they run depends on timing or on the number of pytest processes.
NOT_COUNTED = {"erl_call", "epmd", "git", "openssl", "setpriv", "tar"}  # setpriv starts Redis and PostgreSQL


@dataclass
class Record:
    """One run of a test, with its fixtures. ``starts`` counts the processes that pytest's own process started."""

    test: str
    outcome: str = "passed"  # or skipped, too slow, failed
    is_quick: bool = False
    seconds: float = 0.0
    cpu_seconds: float = 0.0  # of pytest's process, and of those that it has waited for
    starts: int = 0


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--records", type=Path, help="the file with this commit's results")
    parser.addoption("--resume", action="store_true")
    parser.addoption("--pending", action="store_true")
    parser.addoption("--costs", action="store_true")
    parser.addoption("--max-quick-starts", type=int)
    parser.addoption("--max-starts", type=int)


def pytest_configure(config: pytest.Config) -> None:
    is_main = not hasattr(config, "workerinput")
    if config.option.pending or config.option.costs:
        config.pluginmanager.register(Overview(config.option.records))
        return
    config.pluginmanager.register(Meter(config))
    if is_main:
        config.pluginmanager.register(Recorder(config.option.records))
    if config.option.resume and is_main:
        outcomes = {record.test: record.outcome for record in read_records(config.option.records)}
        config.pluginmanager.register(Resumer(outcomes))
    elif config.option.resume:
        config.pluginmanager.register(Resumer(config.workerinput["outcomes"]))


def read_records(path: Path) -> list[Record]:
    """Return the records, oldest first."""
    if not path.exists():
        return []
    records = []
    for line in path.read_text(errors="replace").splitlines():
        try:
            records.append(Record(**json.loads(line)))
        except (ValueError, TypeError):
            continue  # cut off by a crash or a full disk, so its test counts as not run
    return records


def cost_table(records: Iterable[Record], by: str, *, of_files: bool) -> list[str]:
    """Return the lines of a table of the files or tests for which the field ``by`` is largest."""
    rows = defaultdict(Counter)
    for record in records:
        name = record.test.partition("::")[0] if of_files else record.test
        for row in rows["total"], rows[name]:
            row.update(seconds=record.seconds, cpu_seconds=record.cpu_seconds, starts=record.starts)
    lines = ["seconds     CPU  starts"]
    for name, row in sorted(rows.items(), key=lambda pair: -pair[1][by])[: SHOWN_ROWS + 1]:
        lines.append(f"{row['seconds']:7.1f} {row['cpu_seconds']:7.1f} {row['starts']:7}  {name}")
    return lines


class Meter:
    """Adds the cost of each phase of a test to its report, which is all that the main process receives under xdist."""

    def __init__(self, config: pytest.Config) -> None:
        self._starts = 0
        self._cpu_seconds = 0.0
        start = subprocess.Popen.__init__

        # An audit hook would also be called for each id() and open(), and slow all tests down.
        def count_and_start(process: subprocess.Popen, args: Any, *more: Any, **options: Any) -> None:
            program = args[0] if isinstance(args, list | tuple) else args
            if Path(os.fsdecode(program)).name not in NOT_COUNTED:
                self._starts += 1
            start(process, args, *more, **options)

        patch = pytest.MonkeyPatch()
        patch.setattr(subprocess.Popen, "__init__", count_and_start)
        config.add_cleanup(patch.undo)

    def pytest_runtest_logstart(self) -> None:
        self._starts = 0
        self._cpu_seconds = sum(os.times()[:4])

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        report.is_quick = item.get_closest_marker("full") is None
        report.starts = self._starts
        report.cpu_seconds = sum(os.times()[:4]) - self._cpu_seconds
        return report


class Recorder:
    """Writes the records of this run, and checks its process starts."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._records: dict[str, Record] = {}
        path.parent.mkdir(parents=True, exist_ok=True)
        for old in sorted(path.parent.glob("*.jsonl"), key=os.path.getmtime)[:-KEPT_FILES]:
            old.unlink(missing_ok=True)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        record = self._records.setdefault(report.nodeid, Record(report.nodeid))
        record.seconds = round(record.seconds + report.duration, 3)
        if not report.passed and record.outcome != "failed":
            record.outcome = "too slow" if getattr(report, "may_rerun", False) else report.outcome
        if report.when in {"setup", "call"}:
            return
        if report.when == "teardown":  # otherwise, xdist reports that the test has crashed its process
            record.is_quick = report.is_quick
            record.starts = report.starts
            record.cpu_seconds = round(report.cpu_seconds, 2)
        with self._path.open("a") as file:
            file.write(json.dumps(asdict(record)) + "\n")

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        option = session.config.option
        records = list(self._records.values())
        quick = [record for record in records if record.is_quick]
        self._check_starts(session, "the quick tier", quick, option.max_quick_starts)
        if option.tier == "full" and not option.every_environment:
            self._check_starts(session, "the full tier", records, option.max_starts)

    def _check_starts(self, session: pytest.Session, tier: str, records: list[Record], budget: int | None) -> None:
        starts = sum(record.starts for record in records)
        if budget is None or not starts:
            return
        lines = ["", f"{starts} process starts in {tier}, whose budget is {budget}"]
        if starts > budget:
            lines += cost_table(records, "starts", of_files=True)
            session.shouldfail = (
                f"expected at most {budget} process starts in {tier}, got {starts}: "
                "share a worker within a file, or run fewer cases in this tier (see CONTRIBUTING.md)"
            )
            session.exitstatus = pytest.ExitCode.TESTS_FAILED
        session.config.get_terminal_writer().write("\n".join(lines))


class Resumer:
    """Leaves out the tests that have passed, and reports those that have failed."""

    def __init__(self, outcomes: dict[str, str]) -> None:
        self._outcomes = outcomes

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        """xdist's processes must select the same tests, even if another run is adding to the file."""
        node.workerinput["outcomes"] = self._outcomes

    @pytest.hookimpl(wrapper=True)  # after the rotation, which would otherwise choose among the remaining cases
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
        yield
        keep_only([item for item in items if self._outcomes.get(item.nodeid) != "passed"], config, items)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        if self._outcomes.get(item.nodeid) == "failed":
            pytest.fail(f"it has failed on this commit. To see why: scripts/test '{item.nodeid}'", pytrace=False)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._outcomes:
            session.exitstatus = pytest.ExitCode.OK


class Overview:
    """Prints what the records say about the selected tests, instead of running them."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._history = read_records(path)
        self._latest = {record.test: record for record in self._history}

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> None:
        if session.testsfailed or not session.items:
            return  # pytest reports that
        records = [self._latest.get(item.nodeid, Record(item.nodeid, "not run")) for item in session.items]
        counts = Counter(record.outcome for record in records)
        if session.config.option.costs:
            lines = cost_table(records, "cpu_seconds", of_files=True)
            lines += ["", *cost_table(records, "seconds", of_files=False)]
        else:
            lines = self._pending(records)
        print("\n".join(lines))
        is_pending = session.config.option.pending and counts["passed"] + counts["skipped"] < len(records)
        summary = ", ".join(f"{count} {outcome}" for outcome, count in counts.most_common())
        pytest.exit(f"{summary} on {self._path.stem}", returncode=int(is_pending))

    def _pending(self, records: list[Record]) -> list[str]:
        not_run = Counter(record.test.partition("::")[0] for record in records if record.outcome == "not run")
        lines = [f"NOT RUN {file} ({count})" for file, count in not_run.items()]
        once_failed = {record.test for record in self._history if record.outcome == "failed"}
        for record in records:
            if record.outcome not in {"passed", "not run"}:
                lines.append(f"{record.outcome.upper()} {record.test}")
            elif record.test in once_failed:
                lines.append(f"FLAKY {record.test} has failed, and then passed")
        return lines
