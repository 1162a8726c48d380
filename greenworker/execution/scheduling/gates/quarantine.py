"""Poison-message detection: finds the task that keeps killing its process, and dead-letters its message.

When a process dies, the messages of all its running tasks are redelivered, and it is unknown which one was the cause.
So:

* A redelivered task counts one death for each process that died while it ran. Its start is recorded
  (broker/task_stores.py) until it finishes. The count is dropped once it has any outcome, or is requeued at shutdown.
  First deliveries need no bookkeeping, so a redelivery without a record counts as one death, whatever its cause.
* A task that was running at two deaths is a suspect, and is quarantined: suspects do not run concurrently with each
  other, while all other tasks run as usual. They run one at a time. If there are many, a group runs together first, and
  if the process dies again, the tasks of that group run one by one.
* A task is presumed to be poison if it was the only suspect running when its process died, and has reached ``[task]
  max_crashes``. Another task that ran alongside it, and was not yet a suspect, may still have been the cause. So those
  tasks run first, without it and without other suspects. If the process survives, the presumed task is dead-lettered.
  If not, it becomes a suspect again.
* The crash of a child process counts as a death for the one task that it ran.
* No death counts once the worker has been told to stop. It is then most likely the SIGKILL that ends a deploy.

Suspects do not wait forever for a slow one. After ISOLATION_TIME, which doubles with each further death, the next ones
start alongside it. A task that runs for hours therefore does not hold them up, and one that kills its process only
after some minutes is still found eventually.
"""

from __future__ import annotations

import functools
import logging
import math
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from greenworker.base.clock import Timer, TimerEntry
from greenworker.broker.task_stores import StartLog, StartRecord, dead_process, is_alive, this_process
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.outcome import Outcome, Rejected
from greenworker.execution.request import Request, Stage
from greenworker.execution.scheduling.gates.base import Answer, Gate, Suspend
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.stats import TaskStats
from greenworker.execution.scheduling.waits import QUARANTINE, START_LOG

logger = logging.getLogger(__name__)

SUSPECT_AFTER = 2  # deaths
MAX_SERIAL_SUSPECTS = 10  # up to this many suspects run one by one from the start
ISOLATION_TIME = 10.0  # seconds for which a suspect with two deaths runs without other suspects
VERDICT_INTERVAL = 1.0  # seconds between checks that the tasks which ran alongside presumed poison have finished
VERDICT_CHECKS = 10  # after this many checks it is dead-lettered, even if some are still running


@dataclass(slots=True, eq=False)
class CrashHistory:
    """A redelivered request, and the number of processes that died while it ran.

    ``alone`` is true if it was the only suspect running at the last death, or is the only one now. ``died_in`` is the
    last process that died while it ran, or None if that was its first delivery, which is not recorded.
    ``delete_record`` is true if its start record should be deleted on release; it is false for a request that is
    requeued or moved before it starts.
    """

    request: Request
    deaths: int
    alone: bool
    died_in: str | None
    delete_record: bool = False
    is_presumed: bool = False
    has_turn: bool = False  # as a suspect

    def may_have_killed(self, presumed: CrashHistory) -> bool:
        """Return whether this task was running when the process of ``presumed`` died."""
        return self is not presumed and self.died_in in (None, presumed.died_in)


class PoisonDetector(Gate, Middleware):
    """Tracks redelivered requests, and quarantines those suspected of killing their process."""

    redeliveries_only = True

    def __init__(
        self,
        log: StartLog,
        timer: Timer,
        max_crashes: int,
        resume: Callable[[Request], None],
        *,
        run_in_slot: Callable[[Callable[[], None]], None],
        on_deaths: Callable[[], None] = lambda: None,
    ) -> None:
        """``resume`` is the scheduler's. ``on_deaths`` is called when ``deaths`` changes.

        ``deaths`` is the highest count among the redelivered requests in this worker, or 0 if there are none.
        """
        self.deaths = 0
        self._on_deaths = on_deaths
        self._log = log
        self._timer = timer
        self._max_crashes = max_crashes
        self._resume = resume
        self._run_in_slot = run_in_slot
        self._lock = threading.Lock()  # guards everything below
        self._histories: dict[Request, CrashHistory] = {}
        self._suspects: list[CrashHistory] = []  # waiting to run, without a slot
        self._isolated: list[CrashHistory] = []  # suspects running in isolation
        self._overdue: list[CrashHistory] = []  # suspects still running after their isolation time
        self._presumed: list[CrashHistory] = []
        self._isolation_timer: TimerEntry | None = None
        self._has_failed = False
        self.is_excused = False  # deaths no longer count; written by the guardian's thread

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        history = self._histories.get(request)
        if history is None:
            return Suspend(START_LOG, self._look_up_soon, is_brief=True)
        if history.is_presumed:
            return Suspend(QUARANTINE, lambda _: self._confirm_later(history, VERDICT_CHECKS))
        if history.deaths >= SUSPECT_AFTER and not history.has_turn:
            return Suspend(QUARANTINE, lambda _: self._quarantine(history))
        return None

    def _look_up_soon(self, request: Request) -> None:
        self._run_in_slot(functools.partial(self._look_up, request))

    def _look_up(self, request: Request) -> None:
        history = self._load_history(request)
        if history.deaths >= self._max_crashes and history.alone:
            self._presume_poison(history)
        else:
            history.alone = False
        if request.stage is Stage.WAITING:
            self._resume(request)
        else:  # it was requeued or revoked meanwhile
            self.on_release(request)

    def before_run(self, request: Request) -> None:
        history = self._histories.get(request)
        if history is None:
            return
        history.delete_record = True
        with self._lock:
            no_longer_alone = [other for other in self._overdue if other.alone]
        for each in (*no_longer_alone, history):
            each.alone = each.alone and each is history
            self._write(each, self._record(each, this_process(), alone=each.alone))

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        history = self._histories.get(request)
        if history is not None:
            history.delete_record = not (request.child is not None and request.child.crashed and outcome.runs_again)
            if not history.delete_record:
                self._write(history, self._record(history, dead_process(), alone=True))
            self.on_release(request)

    def on_release(self, request: Request) -> None:
        history = self._histories.get(request)
        if history is not None and history.delete_record:  # before the next suspect may start, and kill the process
            self._try(lambda: self._log.delete(_key(request)))
        with self._lock:
            history = self._histories.pop(request, None)
            if history is None:
                return
            for group in (self._suspects, self._isolated, self._overdue, self._presumed):
                if history in group:
                    group.remove(history)
            is_last = not self._histories
        if is_last:
            self._set_deaths(0)
        self._start_next()

    def blame(self, task_id: str, running: Iterable[Request], log: StartLog) -> None:
        """Record that the process exits because of ``task_id``, so that the death does not count for other tasks.

        Nothing else runs any more, and held locks are never released. So this takes no lock, and writes to a ``log``
        that nothing else uses.
        """
        for request in sorted(running, key=lambda each: each.id != task_id):  # the culprit first
            history = self._histories.get(request)
            deaths = 0 if history is None else history.deaths
            is_culprit = request.id == task_id
            log.write(_key(request), StartRecord(deaths if is_culprit else deaths - 1, is_culprit, this_process()))

    @property
    def running(self) -> list[CrashHistory]:
        """The redelivered requests that have started. Takes no lock."""
        return [history for history in self._histories.copy().values() if history.delete_record]

    def excuse(self, log: StartLog) -> None:
        """Rewrite the records of the running tasks, after ``is_excused`` has been set.

        A task may be blocking the event loop. So this takes no lock, and writes to a ``log`` that nothing else uses.
        """
        for history in self.running:
            if history.request in self._histories:  # otherwise it has finished meanwhile
                log.write(_key(history.request), self._record(history, this_process(), alone=False))

    def _record(self, history: CrashHistory, process: str, *, alone: bool) -> StartRecord:
        if self.is_excused:
            return StartRecord(history.deaths - 1, False, process)
        return StartRecord(history.deaths, alone, process)

    def close(self) -> None:
        """Close the start log."""
        self._log.close()

    def _load_history(self, request: Request) -> CrashHistory:
        start = self._try(lambda: self._log.find(_key(request)))
        if start is None:
            history = CrashHistory(request, 1, False, None)
        elif is_alive(start.process):  # the process only lost its connection, or was paused
            history = CrashHistory(request, start.deaths, False, start.process)
        else:
            history = CrashHistory(request, start.deaths + 1, start.alone, start.process)
        with self._lock:
            self._histories[request] = history
        if history.deaths > self.deaths:
            self._set_deaths(history.deaths)
        return history

    def _set_deaths(self, deaths: int) -> None:
        self.deaths = deaths
        self._on_deaths()

    def _presume_poison(self, history: CrashHistory) -> None:
        """Dead-letter a task once those that ran alongside it at the last death have run without it."""
        # If this process dies meanwhile, the task comes back with the same count, as an ordinary suspect.
        self._write(history, StartRecord(history.deaths - 1, False, history.died_in or this_process()))
        with self._lock:
            history.is_presumed = True
            self._presumed.append(history)

    def _confirm_later(self, history: CrashHistory, checks: int) -> None:
        self._timer.call_later(VERDICT_INTERVAL, functools.partial(self._confirm, history, checks - 1))

    def _confirm(self, history: CrashHistory, checks: int) -> None:
        with self._lock:
            if history not in self._presumed:
                return  # it was requeued
            in_doubt = any(other.may_have_killed(history) for other in self._histories.values())
        if in_doubt and checks:
            self._confirm_later(history, checks)
            return
        reason = f"its process died {history.deaths} times while it ran"
        history.request.stopping = Rejected(reason, requeue=False, crashes=history.deaths)
        self._resume(history.request)

    # --- suspects -----------------------------------------------------------------------------------------------

    def _quarantine(self, history: CrashHistory) -> None:
        with self._lock:
            is_first = not (self._suspects or self._isolated)
            self._suspects.append(history)
        logger.log(
            logging.WARNING if is_first else logging.DEBUG,  # there may be a thousand
            "Task %s was running when its process died, and had been redelivered before. Until the cause is known, "
            "such tasks run in isolation from each other",
            history.request,
        )
        self._start_next()

    def _start_next(self) -> None:
        """Start the next suspects, unless some are running in isolation. Those with the most deaths go first."""
        with self._lock:
            # While a task is presumed poison, another suspect could kill the process and wrongly clear it.
            ready = [history for history in self._suspects if all(map(history.may_have_killed, self._presumed))]
            if self._isolated or not ready:
                return
            ready.sort(key=lambda history: -history.deaths)  # stable: ties stay in order of arrival
            many = ready[0].deaths == SUSPECT_AFTER and len(ready) > MAX_SERIAL_SUSPECTS
            self._isolated = ready[: math.isqrt(len(ready)) if many else 1]
            size = len(self._isolated)
            self._suspects = [history for history in self._suspects if history not in self._isolated]
            for history in self._isolated:
                history.alone = size == 1 and not self._overdue
                history.has_turn = True
            batch = list(self._isolated)
            if self._isolation_timer is not None:
                self._isolation_timer.cancel()
            isolation_time = ISOLATION_TIME * 2 ** min(batch[0].deaths - SUSPECT_AFTER, 20)
            self._isolation_timer = self._timer.call_later(
                isolation_time, functools.partial(self._end_isolation, batch)
            )
        for history in batch:
            self._resume(history.request)

    def _end_isolation(self, batch: list[CrashHistory]) -> None:
        with self._lock:
            late = [history for history in batch if history in self._isolated]
            self._isolated = [history for history in self._isolated if history not in late]
            self._overdue += late
        self._start_next()

    # --- the start log ------------------------------------------------------------------------------------------

    def _write(self, history: CrashHistory, start: StartRecord) -> None:
        self._try(functools.partial(self._log.write, _key(history.request), start))

    def _try(self, call: Callable[[], StartRecord | None]) -> StartRecord | None:
        """Call the start log and return the result. If that fails, return None: tasks run regardless."""
        try:
            found = call()
        except Exception as exc:  # it may be unavailable, corrupt, or written by another version
            if not self._has_failed:
                logger.error("Poison-message detection is unavailable for now: %s", exc)
            self._has_failed = True
            return None
        self._has_failed = False
        return found


def _key(request: Request) -> str:
    return f"{request.message.id}:{request.message.retries}"
