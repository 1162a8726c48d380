"""Stops at the project's lines that assign, with ``sys.monitoring`` or, on Python 3.11, with ``sys.settrace``.

Rules:

* A line is disarmed after some visits, so a rare branch is seen when it first runs, and a common one is soon free.
  All lines are armed again for the first runs of each task name, and then whenever its number of runs has doubled.
* An exception in a callback is raised in the task. So we catch all that a bug of ours can raise, but nothing else: a
  signal handler may raise the task's time limit there.
"""

from __future__ import annotations

import atexit
import logging
import math
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import CodeType, FrameType
from typing import Any

from greenworker.sharing.rules import Rules, WatchedRun
from greenworker.sharing.sites import ParsedFunction, may_change_state
from greenworker.sharing.source import ProjectCode, find_functions

logger = logging.getLogger(__name__)

MONITORING: Any = getattr(sys, "monitoring", None)
TOOL_IDS = (4, 3)  # the others are meant for debuggers, coverage, profilers and optimizers
FIRST_RUNS = 20
VISITS, SHARED_VISITS = 4, 200  # the latter for a line that changes shared state once in a run
MAX_FUNCTIONS = 100_000  # a project may compile code for each run
OUR_BUGS = (AttributeError, LookupError, NameError, RuntimeError, SyntaxError, SystemError, TypeError, ValueError)


class Watch:
    """Watches one process. ``current`` returns the run that the caller works for, if any."""

    def __init__(self, project: ProjectCode, current: Callable[[], WatchedRun | None]) -> None:
        self.rules = Rules(project, self._parse)
        self.runs: Counter[str] = Counter()
        self.is_thorough = False  # whether to look at every run in full, whatever that costs
        self._current = current
        self._tool: int | None = None
        # The next three go by the id of a code object, because hashing it takes long.
        self._functions: dict[int, tuple[CodeType, ParsedFunction | None]] = {}
        self._visits: Counter[tuple[int, int]] = Counter()
        self._disarmed: dict[int, CodeType] = {}
        self._has_failed = False

    def start_monitoring(self) -> bool:
        """Watch all threads from now on, and return whether that is possible. Idempotent."""
        if self._tool is None and MONITORING is not None:
            self._tool = next((each for each in TOOL_IDS if MONITORING.get_tool(each) is None), None)
            if self._tool is not None:
                MONITORING.use_tool_id(self._tool, "greenworker")
                events = MONITORING.events
                for event, callback in (events.PY_START, self._on_start), (events.LINE, self._on_line):
                    MONITORING.register_callback(self._tool, event, callback)
                    atexit.register(MONITORING.register_callback, self._tool, event, None)
                MONITORING.set_events(self._tool, events.PY_START)
        return self._tool is not None

    def count_run(self, task: str) -> int:
        """Note that a run begins, and return its number."""
        number = self.runs[task] = self.runs[task] + 1
        if number <= FIRST_RUNS or number.bit_count() == 1 or self.is_thorough:
            self._visits.clear()
            disarmed, self._disarmed = self._disarmed, {}
            for code in list(disarmed.values()):  # ``restart_events`` would also concern other tools
                MONITORING.set_local_events(self._tool, code, 0)
                MONITORING.set_local_events(self._tool, code, MONITORING.events.LINE)
        return number

    @contextmanager
    def watching(self, run: WatchedRun) -> Iterator[None]:
        """Watch a run that has its thread to itself, on any Python."""
        tracer = None if self.start_monitoring() else ThreadTracer(self, run)
        try:
            yield
        finally:
            if tracer is not None:
                tracer.stop()
            self.end(run)

    def end(self, run: WatchedRun) -> None:
        try:
            self.rules.end(run)
        except OUR_BUGS as exc:
            self.on_bug(exc, run.task)

    def has_sites(self, frame: FrameType) -> bool:
        """Return whether a function is the project's, and has lines to visit."""
        try:
            if not (self.rules.project.owns(frame) and may_change_state(frame.f_code)):
                return False
            function = self._parse(frame.f_code)
        except OUR_BUGS as exc:
            self.on_bug(exc, frame.f_code.co_qualname)
            return False
        return function is not None and bool(function.sites)

    def visit(self, frame: FrameType, line: int) -> bool:
        """Look at a line that is about to run. Return whether it stays armed."""
        key = id(frame.f_code)
        _, function = self._functions.get(key, (None, None))
        if function is None or line not in function.sites or self._visits[key, line] >= SHARED_VISITS:
            return False
        weight = SHARED_VISITS // VISITS
        try:
            if (run := self._current()) is not None:
                for site in function.sites[line]:
                    if self.rules.visit(run, site, frame, function) and site not in run.sites:
                        run.sites.add(site)
                        weight = 1
        except OUR_BUGS as exc:
            self.on_bug(exc, f"{frame.f_code.co_filename}:{line}")
        self._visits[key, line] += weight
        return True

    def _parse(self, code: CodeType) -> ParsedFunction | None:
        if id(code) not in self._functions:
            if len(self._functions) >= MAX_FUNCTIONS:
                return None
            source = next(find_functions(code.co_filename, code.co_name, code.co_firstlineno), None)
            self._functions[id(code)] = code, ParsedFunction(code, source) if source else None
        return self._functions[id(code)][1]

    def _on_start(self, code: CodeType, offset: int) -> Any:
        if self.has_sites(sys._getframe(1)):
            MONITORING.set_local_events(self._tool, code, MONITORING.events.LINE)
        return MONITORING.DISABLE

    def _on_line(self, code: CodeType, line: int) -> Any:
        if self.visit(sys._getframe(1), line):
            return None
        if (id(code), line) in self._visits:
            self._disarmed[id(code)] = code
        return MONITORING.DISABLE

    def on_bug(self, exc: Exception, where: str) -> None:
        if not self._has_failed and type(exc) is not RecursionError:  # which logging would raise again
            self._has_failed = True
            logger.warning("Cannot watch %s for shared state (%s). No task is affected", where, type(exc).__name__)


class ThreadTracer:
    """Traces the calling thread for one run. A trace function of coverage or a debugger still gets its events."""

    def __init__(self, watch: Watch, run: WatchedRun) -> None:
        self._watch = watch
        self._run = run
        self._events_left = math.inf if watch.is_thorough else run.max_events
        self._is_project: dict[str, bool] = {}  # by file
        self._has_sites: dict[int, tuple[CodeType, bool]] = {}  # by id: copies in different files compare equal
        self._other: Any = sys.gettrace()
        is_nested = type(getattr(self._other, "__self__", None)) is ThreadTracer
        if not is_nested:
            sys.settrace(self._on_call)

    def stop(self) -> None:
        if sys.gettrace() == self._on_call:  # otherwise a debugger has taken over
            sys.settrace(self._other)

    def _on_call(self, frame: FrameType, event: str, argument: Any) -> Any:
        other = None
        if self._other is not None:
            other = self._other(frame, event, argument)
            if sys.gettrace() is self._other:  # coverage installs itself again whenever it is called
                sys.settrace(self._on_call)
        code = frame.f_code
        if self._events_left > 1 and self._is_project.get(code.co_filename) is False:  # most calls, so without another
            self._events_left -= 1
            return other
        self._spend()
        if code.co_filename not in self._is_project:
            self._is_project[code.co_filename] = self._watch.rules.project.owns(frame)
        if not self._is_project[code.co_filename]:
            return other
        if id(code) not in self._has_sites:
            self._has_sites[id(code)] = code, self._watch.has_sites(frame)
        _, has_sites = self._has_sites[id(code)]
        return partial(self._on_event, other, has_sites)  # even without sites, to notice a long loop

    def _on_event(self, other: Any, has_sites: bool, frame: FrameType, event: str, argument: Any) -> None:
        self._spend()
        if has_sites and event == "line":
            self._watch.visit(frame, frame.f_lineno)
        if other is not None:
            other(frame, event, argument)

    def _spend(self) -> None:
        self._events_left -= 1
        if self._events_left == 0:
            self._run.is_conclusive &= self._run.is_examined  # the comparison covers the rest of such a run
            self.stop()


def thread_waits() -> int:
    """Return how often the calling thread has waited in the kernel."""
    import resource  # Windows has none, but can run tests

    return resource.getrusage(getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)).ru_nvcsw
