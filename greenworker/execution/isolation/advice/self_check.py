"""Checks that all readers of the tasks' code understand this Python. It adds ours to shared_state/self_check."""

from __future__ import annotations

from types import SimpleNamespace

from greenworker.execution.isolation.advice.refreshes import find_refreshes
from greenworker.execution.isolation.advice.task_code import process_use
from greenworker.execution.isolation.repairs.resets import reset_attributes
from greenworker.watch.shared_state.self_check import (
    SAMPLE_MODULE,
    SHARING_CHECKS,
    ReaderCheck,
    SampleProject,
    first_failure,
    load_sample,
)

REFRESHING_TASKS = """\
class Config: pass
day, hosts, rates, rows = None, [], {}, []

def refresh(value):
    global day
    day = value
    hosts[:] = value
    rates["EUR"] = value
    rows.append(value)
    Config.url = value

def convert():
    return day, hosts, rates, rows, Config.url
"""
RESETTING_TASK = """\
def close(self, value):
    self.is_open = True
    self.session = None
    self.kept = value
    old, self.cursor = self.cursor, None
    del self.file
"""
FORKING_TASK = """\
def render():
    def start():
        import multiprocessing
        return multiprocessing.Pool()
    return start()
"""


def check_readers() -> str | None:
    """Describe the first reader that fails on this Python, for the log, or return None if all of them work."""
    refreshed = ["sample.Config.url", "sample.day", "sample.hosts", "sample.rates", "sample.rows"]
    checks = (
        *SHARING_CHECKS,
        ReaderCheck("refreshed globals", _refreshed_globals, expected=refreshed),
        ReaderCheck("reset attributes", _reset_attributes, expected=["cursor", "file", "is_open", "session"]),
        ReaderCheck("use of processes", _use_of_processes, expected="multiprocessing.Pool"),
    )
    return first_failure(checks)


def _as_task(function: object) -> SimpleNamespace:
    return SimpleNamespace(run=function, __module__=SAMPLE_MODULE)


def _refreshed_globals() -> list[str]:
    sample = load_sample(REFRESHING_TASKS)
    tasks = {name: _as_task(sample[name]) for name in ("refresh", "convert")}
    refreshes = find_refreshes(tasks, SampleProject())
    return [refresh.expression for refresh in refreshes]


def _reset_attributes() -> list[str]:
    sample = load_sample(RESETTING_TASK)
    return sorted(reset_attributes(_as_task(sample["close"])))


def _use_of_processes() -> str:
    sample = load_sample(FORKING_TASK)
    return process_use(_as_task(sample["render"]))
