"""A pytest plugin for scripts/test: records outcomes and costs, resumes runs, and limits process starts and warnings.

Rules:

* Only the main process writes, as each test ends or fails, so an interruption loses only the running tests.
* A failure stands for as long as the code is the same. Otherwise a second try could hide a lost task.
"""

from __future__ import annotations

import json
import os
import subprocess
import warnings
from collections import Counter, defaultdict
from collections.abc import Generator, Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support.runner.checkout import revision
from tests.support.runner.selection import keep_only

KEPT_FILES = 50
SHOWN_ROWS = 20
ERROR_LENGTH = 200
FAILURES = {"failed", "flaky"}
# These are cheap, and how often they run depends on timing or on the number of pytest processes.
NOT_COUNTED = {"erl_call", "epmd", "git", "openssl", "setpriv", "tar"}  # setpriv starts Redis and PostgreSQL
# Whether these appear, and in which test, depends on when a finalizer or a thread happens to run.
ERRATIC_WARNINGS = (pytest.PytestUnraisableExceptionWarning, pytest.PytestUnhandledThreadExceptionWarning)


@dataclass
class Record:
    """One run of a test, with its fixtures. ``starts`` counts the processes that pytest's own process started."""

    test: str
    outcome: str = "not run"  # or passed, skipped, too slow, failed; or flaky, if it has both failed and passed
    error: str = ""
    is_quick: bool = False
    seconds: float = 0.0
    cpu_seconds: float = 0.0  # of pytest's process, and of those that it has waited for
    starts: int = 0


def _absolute(name: str) -> Path:
    """A failure is recorded at once, while the test may still be in a directory of its own."""
    return Path(name).absolute()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--records", type=_absolute, help="the file with this commit's results")
    parser.addoption("--resume", action="store_true")
    parser.addoption("--too-slow", action="store_true", help="select only the tests that were too slow")
    parser.addoption("--pending", action="store_true")
    parser.addoption("--costs", action="store_true")
    parser.addoption("--max-quick-starts", type=int)
    parser.addoption("--max-starts", type=int)
    parser.addoption("--forbid-warnings", action="store_true", help="fail if the collection or a quick test warns")


def pytest_configure(config: pytest.Config) -> None:
    option = config.option
    register = config.pluginmanager.register
    if option.pending or option.costs:
        register(Overview(option.records))
        return
    register(Meter(config))
    if hasattr(config, "workerinput"):
        register(Resumer({fields["test"]: Record(**fields) for fields in config.workerinput["records"]}))
        return
    resumer = Resumer(read_records(option.records) if option.resume or option.too_slow else {})
    register(resumer)
    register(Recorder(config, resumer))


def read_records(path: Path) -> dict[str, Record]:
    """Return the record that counts for each test."""
    records: dict[str, Record] = {}
    if not path.exists():
        return records
    for line in path.read_text(errors="replace").splitlines():
        try:
            record = Record(**json.loads(line))
        except (ValueError, TypeError):
            continue  # cut off by a crash or a full disk, so its test counts as not run
        earlier = records.get(record.test, record)
        if earlier.outcome not in FAILURES or record.outcome == "failed":
            records[record.test] = record
        elif record.outcome == "passed":
            earlier.outcome = "flaky"
    return records


def cost_table(records: Iterable[Record], by: str, *, of_files: bool) -> list[str]:
    """Return the lines of a table of the files or tests for which the field ``by`` is largest."""
    rows = defaultdict(Counter)
    for record in records:
        name = record.test.partition("::")[0] if of_files else record.test
        for row in rows["total"], rows[name]:
            row.update(seconds=record.seconds, cpu_seconds=record.cpu_seconds, starts=record.starts)
    lines = [f"seconds     CPU  starts  {'files' if of_files else 'tests'}, by {by.replace('_', ' ')}"]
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
    """Writes the records of this run, and checks its process starts and warnings."""

    def __init__(self, config: pytest.Config, resumer: Resumer) -> None:
        self._path = config.option.records
        self._resumer = resumer
        self._revision = revision(config.rootpath)
        self._records: dict[str, Record] = {}
        self._warned: set[str] = set()  # ids of tests, and "" for anything outside them
        self._path.parent.mkdir(parents=True, exist_ok=True)
        for old in sorted(self._path.parent.glob("*.jsonl"), key=os.path.getmtime)[:-KEPT_FILES]:
            old.unlink(missing_ok=True)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self._resumer.has_failed(report.nodeid):
            return  # it has not run again
        record = self._records.setdefault(report.nodeid, Record(report.nodeid))
        record.seconds = round(record.seconds + report.duration, 3)
        if report.failed and record.outcome != "failed":
            record.outcome = "too slow" if getattr(report, "may_rerun", False) else "failed"
            error = str(getattr(report.longrepr, "reprcrash", report.longrepr))
            if record.outcome == "too slow":  # its location would be that of the plugin
                error = error.partition("TooSlow: ")[2]
            record.error = error.partition("\n")[0][:ERROR_LENGTH]
        elif record.outcome == "not run" and (report.skipped or report.when == "call"):
            record.outcome = report.outcome
        if report.when == "teardown":
            record.is_quick = report.is_quick
            record.starts = report.starts
            record.cpu_seconds = round(report.cpu_seconds, 2)
        if report.failed or (report.when == "teardown" and record.outcome != "not run"):
            self._write(record)

    def pytest_warning_recorded(self, warning_message: warnings.WarningMessage, nodeid: str) -> None:
        if warning_message.category not in ERRATIC_WARNINGS:
            self._warned.add(nodeid)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        config = session.config
        records = [*self._records.values(), *self._resumer.already_passed()]
        quick = [record for record in records if record.is_quick]
        self._check_starts(session, "the quick tier", quick, config.option.max_quick_starts)
        if config.option.tier == "full" and not config.option.every_environment:
            self._check_starts(session, "the full tier", records, config.option.max_starts)
        if config.option.forbid_warnings:
            self._check_warnings(session, quick)
        if revision(config.rootpath) != self._revision:
            config.get_terminal_writer().write("\nThe code has changed during this run, so its passes are not kept.")
            for record in self._records.values():
                if record.outcome == "passed":
                    self._write(Record(record.test))

    def _write(self, record: Record) -> None:
        with self._path.open("a") as file:
            file.write(json.dumps(asdict(record)) + "\n")

    def _check_warnings(self, session: pytest.Session, records: list[Record]) -> None:
        """Fail the run afterwards. ``-W error`` would raise inside the code under test, which may catch that."""
        if "" in self._warned or any(record.test in self._warned for record in records):
            session.shouldfail = "expected no warnings, got those above: fix their causes (see MAINTAINING.md)"
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def _check_starts(self, session: pytest.Session, tier: str, records: list[Record], budget: int | None) -> None:
        starts = sum(record.starts for record in records)
        if budget is None or not starts:
            return
        lines = ["", f"{starts} process starts in {tier}, whose budget is {budget}"]
        if starts > budget:
            lines += cost_table(records, "starts", of_files=True)
            session.shouldfail = (
                f"expected at most {budget} process starts in {tier}, got {starts}: "
                "share a worker within a file, or run fewer cases in this tier (see MAINTAINING.md)"
            )
            session.exitstatus = pytest.ExitCode.TESTS_FAILED
        session.config.get_terminal_writer().write("\n".join(lines))


class Resumer:
    """Leaves out the tests that have passed ``earlier``, and reports those that have failed."""

    def __init__(self, earlier: dict[str, Record]) -> None:
        self._earlier = earlier
        self._left_out: list[str] = []

    def already_passed(self) -> list[Record]:
        return [self._earlier[test] for test in self._left_out]

    def has_failed(self, test: str) -> bool:
        return self._outcome(test) in FAILURES

    def _outcome(self, test: str) -> str:
        return self._earlier.get(test, Record(test)).outcome

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        """xdist's processes must select the same tests, even if another run is adding to the file."""
        node.workerinput["records"] = [vars(record) for record in self._earlier.values()]

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        self._left_out = getattr(node, "workeroutput", {}).get("left_out", self._left_out)

    @pytest.hookimpl(wrapper=True)  # after the rotation, which would otherwise choose among the remaining cases
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
        yield
        self._left_out = [item.nodeid for item in items if self._outcome(item.nodeid) == "passed"]
        if hasattr(config, "workeroutput"):
            config.workeroutput["left_out"] = self._left_out
        wanted = {"too slow", *FAILURES}
        if not config.option.too_slow:
            wanted |= {"not run", "skipped"}
        keep_only([item for item in items if self._outcome(item.nodeid) in wanted], config, items)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        if self.has_failed(item.nodeid):
            pytest.fail(f"it has already failed on this commit: {self._earlier[item.nodeid].error}", pytrace=False)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._left_out:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._left_out:
            terminalreporter.write_line(f"{len(self._left_out)} had already passed on this commit")


class Overview:
    """Prints what the records say about the selected tests, instead of running them."""

    def __init__(self, path: Path) -> None:
        self._path = path

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        if session.testsfailed:
            return None  # pytest's own loop reports the errors of the collection
        known = read_records(self._path)
        records = [known.get(item.nodeid, Record(item.nodeid)) for item in session.items]
        counts = Counter(record.outcome for record in records)
        if session.config.option.costs:
            records = [record for record in records if record.outcome != "not run"]
            lines = cost_table(records, "cpu_seconds", of_files=True)
            lines += ["", *cost_table(records, "seconds", of_files=False)]
        else:
            lines = self._pending(records)
            session.testsfailed = len(records) - counts["passed"] - counts["skipped"]
        summary = ", ".join(f"{count} {outcome}" for outcome, count in counts.most_common())
        print(*lines, f"{self._path.stem}: {summary or 'no test is selected'}", sep="\n")
        return True

    def _pending(self, records: list[Record]) -> list[str]:
        not_run = Counter(record.test.partition("::")[0] for record in records if record.outcome == "not run")
        lines = [f"NOT RUN {file} ({count})" for file, count in not_run.items()]
        for record in records:
            if record.outcome not in {"passed", "not run"}:
                lines.append(f"{record.outcome.upper()} {record.test}")
            if record.error:
                lines.append(f"    {record.error}")
        return lines
