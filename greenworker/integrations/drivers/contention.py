"""Reports the task names that keep others waiting for a connection which all tasks share.

Rule: a name moves to child processes only if more of its tasks would run at once there. If a run holds the connection
for a quarter of its time, four can run in the worker. Otherwise the wait is only logged.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import ClassVar

from greenworker.base.current import CurrentRun
from greenworker.green.aio.turns import Turns
from greenworker.green.block_timer import busy_time
from greenworker.green.task_runs import at_run_end

logger = logging.getLogger(__name__)

MIN_HOLD = 0.005  # seconds; with less, sending a task to a child would take most of the gain
MIN_RUNS = 5  # in a row that keep others waiting; one slow transaction proves nothing
MIN_TOTAL_HOLD = 1.0  # seconds for which those runs have done so


@dataclass(slots=True)
class ConnectionUse:
    """One run's use of the connection, in seconds."""

    waited: float = 0.0
    held: float = 0.0  # while another task waited, and the event loop was idle
    duration: float = 0.0  # of the run, less ``waited``


class Contention:
    """Measures the runs that use one connection. Use it only in the hub's thread."""

    # Returns how many children there may be. It is set once the fork server has started: a connection that is opened
    # earlier is inherited by all children, which could not take turns with it.
    max_children: ClassVar[Callable[[], int] | None] = None

    def __init__(self, has_waiters: Callable[[], bool], max_children: Callable[[], int] | None) -> None:
        """``max_children`` is None if child processes would not help."""
        self._has_waiters = has_waiters
        self._max_children = max_children
        self._uses: dict[CurrentRun, ConnectionUse] = {}
        self._holder: CurrentRun | None = None
        self._taken_at = 0.0  # by ``_idle_time``
        self._streaks: dict[str, list[ConnectionUse]] = {}  # by name: its latest runs, if all kept others waiting
        self._logged: set[str] = set()

    def on_taken(self, run: CurrentRun, waited: float) -> None:
        """Note that a green task has got the connection."""
        request = run.subject
        if run not in self._uses:
            self._uses[run] = ConnectionUse()
            at_run_end(run, partial(self._on_run_end, run, request.name, request.started_at))
            self._review(run, request.name)
        self._uses[run].waited += waited
        self._holder = run
        self._taken_at = _idle_time()

    def on_released(self) -> None:
        holder, self._holder = self._holder, None
        if holder is not None and self._has_waiters():
            self._uses[holder].held += _idle_time() - self._taken_at

    def _on_run_end(self, run: CurrentRun, name: str, started_at: float) -> None:
        if run is self._holder:  # it has left its transaction open
            self.on_released()
        use = self._uses.pop(run)
        use.duration = max(use.held, time.monotonic() - started_at - use.waited)
        if use.held < MIN_HOLD:
            self._streaks.pop(name, None)
        else:
            self._streaks.setdefault(name, []).append(use)

    def _review(self, run: CurrentRun, name: str) -> None:
        """Report the name of ``run`` if its streak is long enough. The listeners need a run that has not ended."""
        streak = self._streaks.get(name, [])
        if len(streak) < MIN_RUNS or sum(use.held for use in streak) < MIN_TOTAL_HOLD:
            return
        del self._streaks[name]
        at_once = sorted(use.duration / use.held for use in streak)[len(streak) // 2]
        if self._max_children is not None and at_once < self._max_children():
            for listener in Turns.listeners:
                listener("a database connection", run, run)  # those that wait for it lose nothing by staying
        elif name not in self._logged:
            self._logged.add(name)
            logger.warning(
                "Task %s keeps other tasks waiting for a database connection that they share, so only about %.0f can "
                "run at once. Use a pool of connections, or shorten its transactions",
                run.subject,
                at_once,
            )


def _idle_time() -> float:
    """Read a clock that stops while the event loop is busy. Tasks then wait for the loop, not for the connection."""
    return time.monotonic() - busy_time()
