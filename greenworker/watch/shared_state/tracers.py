"""Stops at the project's lines that assign, with ``sys.monitoring`` or, on Python 3.11, with ``sys.settrace``.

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
import math
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import CodeType, FrameType
from typing import Any

from greenworker.base.signal_errors import is_from_signal_handler
from greenworker.watch.shared_state.rules import Rules, WatchedRun
from greenworker.watch.shared_state.sites import ParsedFunction, may_change_state
from greenworker.watch.shared_state.source import ProjectCode, source_of

logger = logging.getLogger(__name__)

MONITORING: Any = getattr(sys, "monitoring", None)  # None on Python 3.11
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
        self._current_run = current_run
        self._tool_id: int | None = None  # our id in sys.monitoring
        # These use the id of a code object as the key, because hashing the object itself is slow.
        self._functions: dict[int, ParsedFunction | None] = {}  # None for a function without source
        self._spent_budget: Counter[tuple[int, int]] = Counter()  # how much of LINE_BUDGET, by code and line
        self._disarmed: dict[int, CodeType] = {}  # the functions that have a disarmed line
        self._kept_alive: list[CodeType] = []  # so that Python does not reuse those ids
        self._has_warned = False

    def start_monitoring(self) -> bool:
        """Watch all threads from now on, and return whether that is possible. Idempotent."""
        if self._tool_id is not None:
            return True
        if MONITORING is None:
            return False
        free_ids = [tool for tool in TOOL_IDS if MONITORING.get_tool(tool) is None]
        if not free_ids:
            return False
        self._tool_id = free_ids[0]
        MONITORING.use_tool_id(self._tool_id, "greenworker")
        events = MONITORING.events
        callbacks = {events.PY_START: self._on_start, events.LINE: self._on_line}
        for event, callback in callbacks.items():
            MONITORING.register_callback(self._tool_id, event, callback)
            # Remove the callback at exit, before the interpreter takes apart the modules that it uses.
            atexit.register(MONITORING.register_callback, self._tool_id, event, None)
        MONITORING.set_events(self._tool_id, events.PY_START)  # ``_on_start`` turns on LINE for single functions.
        return True

    def monitoring_tool(self) -> int | None:
        """Start monitoring, and return the watch's id for ``sys.monitoring``, or None if it cannot have one."""
        self.start_monitoring()
        return self._tool_id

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
            MONITORING.set_local_events(self._tool_id, code, MONITORING.events.NO_EVENTS)
            MONITORING.set_local_events(self._tool_id, code, MONITORING.events.LINE)

    @contextmanager
    def watching(self, run: WatchedRun) -> Iterator[None]:
        """Watch a run that has its thread to itself, on any Python."""
        tracer = None
        if not self.start_monitoring():  # With sys.monitoring, all threads are watched already.
            tracer = ThreadTracer(self, run)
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
        return function is not None and bool(function.sites_by_line)

    def visit(self, frame: FrameType, line: int) -> bool:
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
        if self.has_sites(watched_frame):
            MONITORING.set_local_events(self._tool_id, code, MONITORING.events.LINE)
        return MONITORING.DISABLE

    def _on_line(self, code: CodeType, line: int) -> Any:
        """Visit a line. DISABLE tells sys.monitoring not to report this line again."""
        watched_frame = sys._getframe(1)
        stays_armed = self.visit(watched_frame, line)
        if stays_armed:
            return None
        # Only the lines of sites spend any budget. Other lines never have to be armed again.
        is_line_of_site = (id(code), line) in self._spent_budget
        if is_line_of_site:
            self._disarmed[id(code)] = code
        return MONITORING.DISABLE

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


class ThreadTracer:
    """Traces the calling thread for one run with ``sys.settrace``, where ``sys.monitoring`` is not available.

    A thread has only one trace function. If coverage or a debugger has set one, all events are passed on to it.
    """

    def __init__(self, watch: Watch, run: WatchedRun) -> None:
        self._watch = watch
        self._run = run
        self._events_left = math.inf if watch.is_thorough else run.max_events
        self._is_project_file: dict[str, bool] = {}
        # The key is the code's id, because copies of a function in different files compare equal.
        self._has_sites: dict[int, bool] = {}
        self._kept_alive: list[CodeType] = []  # so that Python does not reuse those ids
        self._tracer = self._on_call  # It has to outlive its use: see ThreadFollower.
        self._previous_tracer: Any = sys.gettrace()
        # If a watched task calls another one eagerly, the outer run's tracer serves both.
        owner_of_previous = getattr(self._previous_tracer, "__self__", None)
        is_inside_watched_run = type(owner_of_previous) is ThreadTracer
        if not is_inside_watched_run:
            sys.settrace(self._tracer)

    def stop(self) -> None:
        if sys.gettrace() is self._tracer:  # Otherwise a debugger has taken over.
            sys.settrace(self._previous_tracer)

    def _on_call(self, frame: FrameType, event: str, argument: Any) -> Any:
        """Handle the start of a function. Return the function that is to get the events of its lines, or None."""
        other_line_tracer = None
        if self._previous_tracer is not None:
            other_line_tracer = self._previous_tracer(frame, event, argument)
            if sys.gettrace() is self._previous_tracer:  # Coverage installs itself again whenever it is called.
                sys.settrace(self._tracer)

        code = frame.f_code
        is_project = self._is_project_file.get(code.co_filename)  # None for a file that is new to us
        # Most calls are in libraries, so this shortcut counts them without the cost of calling ``_count_event``.
        # The last event must not take the shortcut, because only ``_count_event`` stops the tracing.
        if is_project is False and self._events_left > 1:
            self._events_left -= 1
            return other_line_tracer
        self._count_event()
        if is_project is None:
            is_project = self._watch.rules.project.owns(frame)
            self._is_project_file[code.co_filename] = is_project
        if not is_project:
            return other_line_tracer

        if id(code) not in self._has_sites:
            self._kept_alive.append(code)
            self._has_sites[id(code)] = self._watch.has_sites(frame)
        # Lines are counted even in a function without sites. Tracing slows a long loop down, and has to end there.
        return partial(self._on_event, other_line_tracer, self._has_sites[id(code)])

    def _on_event(self, other_line_tracer: Any, has_sites: bool, frame: FrameType, event: str, argument: Any) -> None:
        self._count_event()
        if has_sites and event == "line":
            self._watch.visit(frame, frame.f_lineno)
        if other_line_tracer is not None:
            other_line_tracer(frame, event, argument)

    def _count_event(self) -> None:
        """Stop tracing when the run has used up its events."""
        self._events_left -= 1
        if self._events_left == 0:
            # The rest of the run goes unseen, unless it is examined: then the comparison still covers it.
            if not self._run.is_examined:
                self._run.is_conclusive = False
            self.stop()


def thread_waits() -> int:
    """Return how often the calling thread has waited in the kernel, which is its voluntary context switches."""
    import resource  # Windows lacks this module, but imports ours to run a project's tests.

    scope = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)  # macOS only counts for the whole process.
    return resource.getrusage(scope).ru_nvcsw
