"""A finding about shared state, and its wording. It names code, and never holds a value."""

from __future__ import annotations

from collections.abc import Iterable
from types import CodeType, FrameType, FunctionType
from typing import NamedTuple

from greenworker.watch.shared_state.source import source_of

MAX_PER_TASK = 10  # A task may change a place with a new name in each run.

# These are the kinds of hazard, which KINDS explains.
RESTORED = "restored"
TEMPORARY = "temporary"
OVERLAPPING = "overlapping"
OVERWRITTEN = "overwritten"
FILLED = "filled"
SESSION = "session"
CHANGED = "changed"
CONNECTION = "connection"
FILE = "file"
PROCESS = "process"
LOCK = "lock"
CACHE_LOCK = "cache lock"
SAME_CONNECTION = "same connection"


class Wording(NamedTuple):
    """How one kind of hazard is explained to the user."""

    problem: str  # what the task does, with {} for the expression
    cure: str


PASS_THE_VALUE = "pass the value as an argument, or keep it in a ContextVar"
KINDS = {
    RESTORED: Wording("saves and restores {}", f"change a copy, {PASS_THE_VALUE}"),
    TEMPORARY: Wording("sets {} around a wait", PASS_THE_VALUE),
    OVERLAPPING: Wording("sets {} while another running task relies on its own value", PASS_THE_VALUE),
    OVERWRITTEN: Wording("overwrites {} in each run", PASS_THE_VALUE),
    SESSION: Wording("uses the SQLAlchemy Session or Connection {}", "open one in each run, or use a scoped_session"),
    FILLED: Wording("fills and empties {}", "give each run its own, in a local variable"),
    CHANGED: Wording("changes {} in run after run", f"give each run its own object, {PASS_THE_VALUE}"),
    CONNECTION: Wording("uses {}, which stays open between runs", "open one in each run, or use a pool"),
    LOCK: Wording(
        "waits while it holds {}, so its green runs would take turns",
        "give each run its own client, or use a pool",
    ),
    CACHE_LOCK: Wording(
        "uses Django's local-memory cache as a lock, with {}",
        "let the runs wait for each other with max_running instead",
    ),
    SAME_CONNECTION: Wording(
        "leaves a lock or a setting in a pooled connection, and counts on getting the same one for {}",
        "keep one connection for the whole run, with engine.connect() and Session(bind=connection)",
    ),
    FILE: Wording("writes the same file with {} in run after run", "give each run its own file, as tempfile does"),
    PROCESS: Wording("changes a state of the process with {}", "use an object or an argument that only this run has"),
}


class SourceLine(NamedTuple):
    """A line of the project."""

    path: str
    line: int


# This is for a change that no line of the project is known to have made.
NO_LINE = SourceLine(path="", line=0)


class Hazard(NamedTuple):
    """A line that changes shared state."""

    task: str
    kind: str  # a key of KINDS, such as OVERWRITTEN
    expression: str  # what is shared, such as "client.api_key"
    # The next two are the fields of a SourceLine. They are repeated here because pytest-xdist sends only flat tuples.
    path: str
    line: int
    is_inside_library: bool = False  # A library changes its own global, so the project has no line to edit.

    @classmethod
    def at(cls, line: SourceLine, task: str, kind: str, expression: str) -> Hazard:
        return cls(task, kind, expression, *line)

    @property
    def text(self) -> str:
        problem = KINDS[self.kind].problem.format(self.expression)
        where = f", at {self.path}:{self.line}" if self.path else ""
        return f"{self.task} {problem}{where}. All tasks of a process share it"

    def cure(self, *, has_settings: bool) -> str:
        """Say what to do. ``has_settings`` means that the tool reads ``[worker] shared_places`` where it runs."""
        how_to_allow = self._how_to_allow(has_settings)
        if self.is_inside_library:
            return (
                f"{how_to_allow}, but only if the library keeps this for its own bookkeeping. If it holds one run's "
                "data, such as a customer or a key, green runs would get each other's, and this task needs "
                "isolation = process"
            )
        cure = f"{KINDS[self.kind].cure}. Otherwise this task needs isolation = process"
        if self.kind in (SESSION, CONNECTION):
            cure += ". Children cannot share a connection that was opened at import, so open it in worker_process_init"
        if self.kind in (SESSION, SAME_CONNECTION):  # sharing it is never meant
            return cure
        if self.kind == LOCK:
            return f"{cure}. But if it holds the lock only briefly, {how_to_allow}"
        return f"{cure}. If the value is shared on purpose, {how_to_allow}"

    def _how_to_allow(self, has_settings: bool) -> str:
        if self.path:
            return "end the line with the comment # greenworker: shared"
        if has_settings:
            return f"add {self.expression} to [worker] shared_places"
        return "end the line that calls this object or module with the comment # greenworker: shared"


def is_cleared(expression: str, cleared: Iterable[str]) -> bool:
    """Return whether the user has cleared a place. "shop.client" also clears "shop.client.headers['Host']"."""
    for place in cleared:
        is_inside = expression.startswith((f"{place}.", f"{place}["))
        if expression == place or is_inside:
            return True
    return False


def locate(code: CodeType, line: int) -> SourceLine:
    """Describe a line of a function."""
    return SourceLine(code.co_filename, line)


def locate_definition(function: FunctionType) -> SourceLine:
    """Describe the line of a function's ``def``."""
    code = function.__code__
    source = source_of(code)
    line = code.co_firstlineno if source is None else source.line  # the former may be a decorator's
    return locate(code, line)


def locate_frame(frame: FrameType) -> SourceLine:
    """Describe the line that a frame is running."""
    return locate(frame.f_code, frame.f_lineno)


class Hazards:
    """Keeps the first hazard for each task name and expression."""

    def __init__(self) -> None:
        self._by_task: dict[str, dict[str, Hazard]] = {}

    def add(self, hazard: Hazard) -> bool:
        """Keep a hazard if it is new. Return whether it was kept."""
        by_expression = self._by_task.setdefault(hazard.task, {})
        is_kept = hazard.expression not in by_expression and len(by_expression) < MAX_PER_TASK
        if is_kept:
            by_expression[hazard.expression] = hazard
        return is_kept

    def all(self) -> list[Hazard]:
        hazards: list[Hazard] = []
        # The dictionaries are copied because another thread may add a hazard meanwhile.
        for by_expression in self._by_task.copy().values():
            hazards.extend(by_expression.copy().values())
        return hazards
