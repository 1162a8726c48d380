"""Checks on known samples that the code which reads bytecode and frames understands this version of Python.

Any release of Python may rename an instruction or change a frame. A reader would then usually find nothing, without an
error, and every task would look safe for green threads.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NamedTuple

from greenworker.watch.shared_state.history import TaskHistory
from greenworker.watch.shared_state.sites import ASSIGN, SAVE, ParsedFunction, may_change_state
from greenworker.watch.shared_state.source import FunctionSource, ProjectCode
from greenworker.watch.shared_state.variables import read_variable

SAMPLE_MODULE = "sample"
# ``may_change_state`` has to notice each of these.
CHANGING_STATEMENTS = [
    "global a; a = 1",
    "global a; del a",
    "a.b = 1",
    "del a.b",
    "a[b] = 1",
    "a[b:] = c",
    "del a[b]",
    "a.add(b)",
]
SAVING_FUNCTION = """\
def sample(key):
    old_key = client.key
    client.key = key
    client.key = old_key
"""
CALLING_FUNCTION = """\
def sample(client, callback):
    client.key = "secret"
    callback(client.url)
"""


class ReaderCheck(NamedTuple):
    """A function that applies one reader to a sample, and the answer that it has to return."""

    subject: str  # what is read, in words for the log
    read_sample: Callable[[], object]
    expected: object


class SampleProject(ProjectCode):
    """A project that consists of the samples, although they have no file."""

    def __init__(self) -> None:
        super().__init__([SAMPLE_MODULE])

    def owns_module(self, module: str, path: str) -> bool:
        return module == SAMPLE_MODULE


def first_failure() -> str | None:
    """Run the checks. Describe the first that fails, for the log, or return None if all pass."""
    for check in CHECKS:
        try:
            answer = check.read_sample()
        except Exception as exc:  # An unknown Python could cause any error. It is reported like a wrong answer.
            answer = exc
        if answer != check.expected:
            version, _, _ = sys.version.partition(" ")  # such as "3.15.0rc1"
            return (
                f"Cannot read the code of tasks on Python {version}: "
                f"expected {check.expected!r} as the {check.subject} of a sample, but got {answer!r}"
            )
    return None


def _load_sample(source: str) -> dict[str, Any]:
    """Run a sample as a module of a project, and return its globals. The readers would ignore our own functions."""
    path = "<sample>"  # With an ordinary file name, a project's coverage report would look for the source.
    sample_globals: dict[str, Any] = {"__name__": SAMPLE_MODULE, "__file__": path}
    exec(compile(source, path, "exec"), sample_globals)
    return sample_globals


def _overlooked_statements() -> list[str]:
    overlooked = []
    for statement in CHANGING_STATEMENTS:
        function = _load_sample(f"def sample(): {statement}")["sample"]
        if not may_change_state(function.__code__):
            overlooked.append(statement)
    return overlooked


def _sites() -> list[tuple[str, bool]]:
    """Return the action of each site in SAVING_FUNCTION, and whether its value comes from the argument."""
    function = _load_sample(SAVING_FUNCTION)["sample"]
    parsed = ParsedFunction(function.__code__, FunctionSource(line=1, text=SAVING_FUNCTION))
    found = []
    for sites_of_line in parsed.sites_by_line.values():
        for site in sites_of_line:
            found.append((site.action, site.depends_on_arguments))
    return found


def _names_read() -> list[str]:
    """Return the names that a history learns from CALLING_FUNCTION, whose callback can reach its running frame."""
    history = TaskHistory("sample", reports_locks=False)

    def add_caller(url: str) -> None:
        history.add_function(sys._getframe(1), SampleProject())

    function = _load_sample(CALLING_FUNCTION)["sample"]
    function(client=SimpleNamespace(url=""), callback=add_caller)
    return sorted(history.lowercase_project_names)


def _local_variables() -> list[object]:
    """Read each kind of variable from a running frame, since Python stores them in different ways."""
    enclosed = 1

    def sample(argument: int) -> list[object]:
        local = enclosed + argument  # noqa: F841 - It is read through the frame.
        values = []
        for name in ("enclosed", "argument", "local", "unknown"):
            values.append(read_variable(sys._getframe(), name, default=None))
        return values

    return sample(argument=2)


CHECKS = (
    ReaderCheck("overlooked statements", _overlooked_statements, expected=[]),
    # The sample saves ``client.key``, assigns its argument, and restores the key.
    ReaderCheck("assignments", _sites, expected=[(SAVE, False), (ASSIGN, True), (ASSIGN, False)]),
    # The sample sets ``client.key = "secret"`` and reads ``client.url``.
    ReaderCheck("names", _names_read, expected=["key", "secret", "url"]),
    ReaderCheck("local variables", _local_variables, expected=[1, 2, 3, None]),
)
