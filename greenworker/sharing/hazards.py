"""A finding about shared state, and its wording. It names code, and never holds a value."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from types import CodeType
from typing import NamedTuple

from greenworker.sharing.source import find_functions, find_module

MAX_PER_TASK = 10  # tasks may make up a new name for each run
RESTORED, TEMPORARY, OVERLAPPING = "restored", "temporary", "overlapping"
OVERWRITTEN, FILLED = "overwritten", "filled"
SESSION = "session"
CHANGED, CONNECTION, FILE, PROCESS = "changed", "connection", "file", "process"
LOCK, CACHE_LOCK = "lock", "cache lock"
NO_LINE = ("", 0, "", "", 0, 0)  # the fields of a Hazard from ``path`` on
PASS_IT = "pass the value as an argument, or keep it in a ContextVar"
# What a task does with the expression, and the cure
KINDS = {
    RESTORED: ("saves and restores {}", f"change a copy, {PASS_IT}"),
    TEMPORARY: ("sets {} around a wait", PASS_IT),
    OVERLAPPING: ("sets {} while another running task relies on its own value", PASS_IT),
    OVERWRITTEN: ("overwrites {} in each run", PASS_IT),
    SESSION: ("uses the SQLAlchemy Session or Connection {}", "open one in each run, or use a scoped_session"),
    FILLED: ("fills and empties {}", "give each run its own, in a local variable"),
    CHANGED: ("changes {} in run after run", f"give each run its own object, {PASS_IT}"),
    CONNECTION: ("uses {}, which stays open between runs", "open one in each run, or use a pool"),
    LOCK: (
        "waits while it holds {}, so its green runs would take turns",
        "give each run its own client, or use a pool",
    ),
    CACHE_LOCK: (
        "uses Django's local-memory cache as a lock, with {}",
        "let the runs wait for each other with max_running instead",
    ),
    FILE: ("writes the same file with {} in run after run", "give each run its own file, as tempfile does"),
    PROCESS: ("changes a state of the process with {}", "use an object or an argument that only this run has"),
}


class Hazard(NamedTuple):
    """A line that changes shared state. The last four fields identify its function in a later version of the code."""

    task: str
    kind: str
    expression: str
    is_firm: bool  # the change cannot be meant for other tasks, so the task name may move away from them
    needs_restart: bool  # a run may have restored another run's value, which then stays
    path: str
    line: int
    module: str
    function: str
    function_line: int
    checksum: int  # 0 if there is no source

    @property
    def evidence(self) -> str:
        return f"{self.expression} at {self.path}:{self.line}" if self.path else self.expression

    @property
    def text(self) -> str:
        deed = KINDS[self.kind][0].format(self.expression)
        where = f", at {self.path}:{self.line}" if self.path else ""
        text = f"{self.task} {deed}{where}. All tasks of a process share it"
        if self.needs_restart:
            text += ". The worker's own copy may have been left wrong, so restart the worker and check recent runs"
        return text

    @property
    def cure(self) -> str:
        cure = f"{KINDS[self.kind][1]}. Otherwise this task needs isolation = process"
        if self.kind == SESSION:  # sharing it is never safe
            return cure
        if self.kind == LOCK:
            return f"{cure}. But if it holds the lock only briefly, add {self.expression} to [worker] shared_places"
        clearing = "end the line with the comment # greenworker: shared"
        if not self.path:
            clearing = f"add {self.expression} to [worker] shared_places"
        return f"{cure}. If the value is shared on purpose, {clearing}"

    def in_current_code(self) -> Hazard | None:
        """Return it with its present file and line, or None if its function has changed."""
        if not self.checksum:
            return self
        path = find_module(self.module) or self.path
        for source in find_functions(path, self.function):
            if source.checksum == self.checksum:
                line = self.line - self.function_line + source.line
                return self._replace(path=path, line=line, function_line=source.line)
        return None


def is_cleared(expression: str, cleared: Iterable[str]) -> bool:
    """Return whether a place is one of those that the user has cleared, or lies below one."""
    return any(expression == place or expression.startswith((f"{place}.", f"{place}[")) for place in cleared)


@lru_cache(maxsize=1_000)
def locate(code: CodeType, module: str, line: int) -> tuple[str, int, str, str, int, int]:
    """Return the fields of a Hazard from ``path`` on."""
    source = next(find_functions(code.co_filename, code.co_name, code.co_firstlineno), None)
    identity = (0, 0) if source is None else (source.line, source.checksum)
    return code.co_filename, line, module, code.co_name, *identity


class Hazards:
    """Keeps the gravest hazard for each task name and expression."""

    def __init__(self) -> None:
        self._by_task: dict[str, dict[str, Hazard]] = {}

    def add(self, hazard: Hazard) -> bool:
        """Return whether it is news."""
        known = self._by_task.setdefault(hazard.task, {})
        if earlier := known.get(hazard.expression):
            is_news = (hazard.is_firm, hazard.needs_restart) > (earlier.is_firm, earlier.needs_restart)
        else:
            is_news = len(known) < MAX_PER_TASK
        if is_news:
            known[hazard.expression] = hazard
        return is_news

    def all(self) -> list[Hazard]:
        return [hazard for known in self._by_task.copy().values() for hazard in known.copy().values()]
