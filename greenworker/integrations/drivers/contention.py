"""Warns of the task names that keep others waiting for a connection which all tasks share."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from greenworker.base.current import CurrentRun
from greenworker.green.cpu_wait import busy_time
from greenworker.green.task_runs import at_run_end

logger = logging.getLogger(__name__)

MIN_HOLD = 0.005  # seconds; a shorter hold hardly delays others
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

    def __init__(self, has_waiters: Callable[[], bool]) -> None:
        self._has_waiters = has_waiters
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
        """Warn of the name of ``run`` if its streak is long enough."""
        streak = self._streaks.get(name, [])
        if len(streak) < MIN_RUNS or sum(use.held for use in streak) < MIN_TOTAL_HOLD:
            return
        del self._streaks[name]
        at_once = sorted(use.duration / use.held for use in streak)[len(streak) // 2]
        if name not in self._logged:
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
