"""Stops at the project's lines that assign, with ``sys.monitoring``.

Rules:

* A line is *armed* while the watch stops at it, and each stop is a *visit*. A line is disarmed after some visits. So a
  rare branch is seen when it first runs, and a common one soon costs nothing. All lines are armed again for the first
  runs of each task name, and then whenever its number of runs has doubled.
* An exception in a callback is raised in the task. So we catch all that a bug of ours can raise, but nothing else: a
  signal handler may raise the task's time limit there.
"""

from __future__ import annotations

import atexit
import logging
import sys
from collections import Counter
from collections.abc import Callable
from sys import monitoring
from types import CodeType, FrameType
from typing import Any

from greenworker.base.signal_errors import is_from_signal_handler
from greenworker.watch.shared_state.rules import Rules, WatchedRun
from greenworker.watch.shared_state.sites import ParsedFunction, may_change_state
from greenworker.watch.shared_state.source import ProjectCode, source_of

logger = logging.getLogger(__name__)

TOOL_IDS = (4, 3)  # The other ids of sys.monitoring are meant for debuggers, coverage, profilers and optimizers.
FIRST_RUNS = 20  # of each task name, before each of which all lines are armed again

# A line is disarmed when its visits have used up its budget. That takes 200 useful visits, or only four others.
# A visit is useful if it is the first in its run at which the line changes shared state.
LINE_BUDGET = 200
USEFUL_VISIT_COST = 1
OTHER_VISIT_COST = 50

MAX_FUNCTIONS = 100_000  # A project may compile new code for each run.
# Catching Exception instead would also swallow the task's SoftTimeLimitExceeded.
OUR_BUGS = (AttributeError, LookupError, NameError, RuntimeError, SyntaxError, SystemError, TypeError, ValueError)


class Watch:
    """Watches one process. ``current_run`` returns the run that the calling thread works for, if any."""

    def __init__(self, project: ProjectCode, current_run: Callable[[], WatchedRun | None]) -> None:
        self.rules = Rules(project, self._parse)
        self.runs: Counter[str] = Counter()  # by task name
        self.is_thorough = False  # whether to look at every run in full, whatever that costs
        self.tool_id = TOOL_IDS[0]  # our id in sys.monitoring, once ``take_tool_id`` has succeeded
        self._current_run = current_run
        # These use the id of a code object as the key, because hashing the object itself is slow.
        self._functions: dict[int, ParsedFunction | None] = {}  # None for a function without source
        self._spent_budget: Counter[tuple[int, int]] = Counter()  # how much of LINE_BUDGET, by code and line
        self._disarmed: dict[int, CodeType] = {}  # the functions that have a disarmed line
        self._kept_alive: list[CodeType] = []  # so that Python does not reuse those ids
        self._has_warned = False

    def take_tool_id(self) -> bool:
        """Reserve an id in sys.monitoring, and return whether one was free."""
        for tool_id in TOOL_IDS:
            if monitoring.get_tool(tool_id) is None:
                monitoring.use_tool_id(tool_id, "greenworker")
                self.tool_id = tool_id
                return True
        return False

    def start(self) -> None:
        """Watch all threads from now on. Call ``take_tool_id`` first."""
        events = monitoring.events
        callbacks = {events.PY_START: self._on_start, events.LINE: self._on_line}
        for event, callback in callbacks.items():
            monitoring.register_callback(self.tool_id, event, callback)
            # Remove the callback at exit, before the interpreter takes apart the modules that it uses.
            atexit.register(monitoring.register_callback, self.tool_id, event, None)
        monitoring.set_events(self.tool_id, events.PY_START)  # ``_on_start`` turns on LINE for single functions.

    def count_run(self, task: str) -> int:
        """Note that a run begins, and return its number."""
        number = self.runs[task] + 1
        self.runs[task] = number
        is_power_of_two = number.bit_count() == 1
        if number <= FIRST_RUNS or is_power_of_two or self.is_thorough:
            self._arm_all_lines()
        return number

    def _arm_all_lines(self) -> None:
        self._spent_budget.clear()
        disarmed = self._disarmed
        self._disarmed = {}
        for code in list(disarmed.values()):
            # Turning a function's events off and on brings back its disabled lines. ``restart_events`` would do that
            # too, but also for other tools, such as coverage.
            monitoring.set_local_events(self.tool_id, code, monitoring.events.NO_EVENTS)
            monitoring.set_local_events(self.tool_id, code, monitoring.events.LINE)

    def end(self, run: WatchedRun) -> None:
        try:
            self.rules.end(run)
        except OUR_BUGS as exc:
            self.on_bug(exc, run.task)

    def _has_sites(self, frame: FrameType) -> bool:
        """Return whether a function is the project's, and has lines to visit."""
        try:
            if not (self.rules.project.owns(frame) and may_change_state(frame.f_code)):
                return False
            function = self._parse(frame.f_code)
        except OUR_BUGS as exc:
            self.on_bug(exc, frame.f_code.co_qualname)
            return False
        return function is not None and bool(function.sites_by_line)

    def _visit(self, frame: FrameType, line: int) -> bool:
        """Look at a line that is about to run. Return whether it stays armed."""
        code_id = id(frame.f_code)
        function = self._functions.get(code_id)
        if function is None or line not in function.sites_by_line:
            return False
        if self._spent_budget[code_id, line] >= LINE_BUDGET:
            return False
        # A visit is useful if it is the run's first to meet shared state at a site. Others cost far more of the
        # budget, so a line in a loop, or one that changes the run's own objects, is soon disarmed.
        cost = OTHER_VISIT_COST
        try:
            run = self._current_run()
            if run is not None:
                for site in function.sites_by_line[line]:
                    is_shared = self.rules.visit(run, site, frame, function)
                    if is_shared and site not in run.shared_sites:
                        run.shared_sites.add(site)
                        cost = USEFUL_VISIT_COST
        except OUR_BUGS as exc:
            self.on_bug(exc, f"{frame.f_code.co_filename}:{line}")
        self._spent_budget[code_id, line] += cost
        return True

    def _parse(self, code: CodeType) -> ParsedFunction | None:
        """Parse a function once. Return None if it has no source, or if too many have been parsed."""
        if id(code) in self._functions:
            return self._functions[id(code)]
        if len(self._functions) >= MAX_FUNCTIONS:
            return None
        source = source_of(code)
        function = None if source is None else ParsedFunction(code, source)
        self._kept_alive.append(code)
        self._functions[id(code)] = function
        return function

    def _on_start(self, code: CodeType, offset: int) -> Any:
        """Arm a function's lines at its first call. DISABLE tells sys.monitoring not to report its later calls."""
        watched_frame = sys._getframe(1)
        if self._has_sites(watched_frame):
            monitoring.set_local_events(self.tool_id, code, monitoring.events.LINE)
        return monitoring.DISABLE

    def _on_line(self, code: CodeType, line: int) -> Any:
        """Visit a line. DISABLE tells sys.monitoring not to report this line again."""
        watched_frame = sys._getframe(1)
        stays_armed = self._visit(watched_frame, line)
        if stays_armed:
            return None
        # Only the lines of sites spend any budget. Other lines never have to be armed again.
        is_line_of_site = (id(code), line) in self._spent_budget
        if is_line_of_site:
            self._disarmed[id(code)] = code
        return monitoring.DISABLE

    def on_bug(self, exc: Exception, where: str) -> None:
        """Log the first error of the watch itself. Its message is left out, because it could hold a task's data."""
        if type(exc) is RecursionError:  # The stack is full, so any call here would raise the same error.
            return
        if is_from_signal_handler(exc):
            raise exc
        if self._has_warned:
            return
        self._has_warned = True
        logger.warning("Cannot watch %s for shared state (%s). No task is affected", where, type(exc).__name__)


def thread_waits() -> int:
    """Return how often the calling thread has waited in the kernel, which is its voluntary context switches."""
    import resource  # Windows lacks this module, but imports ours to run a project's tests.

    scope = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)  # macOS only counts for the whole process.
    return resource.getrusage(scope).ru_nvcsw
