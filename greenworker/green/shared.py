"""The code that the gevent and eventlet backends share: the run queue, waiters, slots and timeout tracking."""

from __future__ import annotations

import contextvars
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from types import FrameType
from typing import Any

from greenlet import GreenletExit, getcurrent, greenlet

from greenworker.green.base import LoopWaiter

type RunInHub = Callable[[Callable[[], None]], object]

TIME_SLICE = 0.005  # seconds before the hub gets to poll; the same as the interpreter's thread switch interval
TIMEOUTS = "greenworker_timeouts"  # the key in a greenlet's ``__dict__``
AT_JOB_END = "greenworker_at_job_end"  # likewise
KEEPS_LOCALS = "greenworker_keeps_locals"  # likewise
# Finished timeouts are pruned once more than this many are recorded. Every socket wait with a timeout adds one.
PRUNE_THRESHOLD = 32


class RunQueue:
    """A FIFO queue of the calls that start and wake one hub's slots. Use it only in that hub's thread.

    The gevent and eventlet hubs run all scheduled calls before they poll sockets and timers again. Without this queue,
    a hundred tasks that started at once and each used 20 ms of CPU would stall the consumer loop for two seconds.
    """

    def __init__(self, run_soon: RunInHub, run_after_poll: RunInHub) -> None:
        """Both arguments schedule a function in the hub: as soon as possible, and after the next poll, respectively."""
        self.run_soon = run_soon
        self._run_after_poll = run_after_poll
        self._calls: deque[Callable[[], None]] = deque()
        self._scheduled = False

    def __len__(self) -> int:
        return len(self._calls)

    def add(self, wake: Callable[[], None]) -> None:
        """Schedule ``wake`` to be called in the hub."""
        self._calls.append(wake)
        if not self._scheduled:
            self._scheduled = True
            self.run_soon(self.run)

    def run(self) -> None:
        """Run the calls that are currently queued, for at most TIME_SLICE. Called in the hub."""
        calls, started, reschedule = self._calls, time.monotonic(), self.run_soon
        try:
            for _ in range(len(calls)):
                calls.popleft()()
                if time.monotonic() - started > TIME_SLICE:
                    reschedule = self._run_after_poll
                    break
        finally:  # the hub reports any exception, but the remaining calls must still run
            self._scheduled = bool(calls)
            if calls:
                reschedule(self.run)


class HubWaiter(LoopWaiter):
    """Base class for green LoopWaiters: a greenlet waits until a hub callback switches back to it.

    Rule: ``notify`` sets ``_notified``, and ``wait`` and ``yield_now`` clear it as their very last step. While it is
    set, further ``notify`` calls can be skipped, because the loop checks for work only after those methods return.

    ``_waiting`` is the greenlet inside ``wait`` or ``yield_now``. That greenlet and the hub's callbacks write it.
    """

    def __init__(self, hub: Any, run_soon: RunInHub) -> None:
        """``run_soon`` schedules a function in the hub, in FIFO order."""
        self._hub = hub
        self._run_soon = run_soon
        self._waiting: greenlet | None = None
        self._notified = False

    def yield_now(self) -> None:
        self._waiting = getcurrent()
        self._run_soon(self._end_wait)
        try:
            while self._waiting is not None:
                self._hub.switch()
        finally:
            self._waiting = None
        self._notified = False

    def _on_notify(self) -> None:
        if self._notified:  # otherwise the loop has already checked for work
            self._end_wait()

    def _end_wait(self) -> None:
        waiting, self._waiting = self._waiting, None
        if waiting is not None:
            waiting.switch()


class GreenSlot:
    """Base class for green SlotHandles. A subclass sets the attributes and schedules the start of ``_greenlet``."""

    __slots__ = ("_greenlet", "_hub", "_parked", "_run_queue", "run")

    _greenlet: Any
    _hub: Any
    _parked: bool
    _run_queue: RunQueue
    run: Any

    def park(self) -> bool:
        self._parked = True
        try:
            self._hub.switch()
        except GreenletExit:
            return False
        finally:
            self._parked = False
        return True

    def wake(self) -> None:
        self._run_queue.add(self._wake_now)

    def throw(self, exc: BaseException, still_wanted: Callable[[], bool]) -> bool:
        self._run_queue.run_soon(partial(self._throw_now, exc, still_wanted))
        return True

    def frame(self) -> FrameType | None:
        return self._greenlet.gr_frame  # type: ignore[no-any-return]

    def reset_context(self) -> bool:
        self._greenlet.gr_context = contextvars.Context()
        return True

    def at_job_end(self, callback: Callable[[], object]) -> None:
        """Have the slot call ``callback`` after its current job. It must neither wait nor raise."""
        self._greenlet.__dict__.setdefault(AT_JOB_END, []).append(callback)

    def _end_job(self) -> None:
        attributes = self._greenlet.__dict__
        cancel_pending(attributes.pop(TIMEOUTS, ()))
        for callback in attributes.pop(AT_JOB_END, ()):
            callback()

    def _wake_now(self) -> None:
        # A stale switch, meant for an earlier wait, may already have woken the slot. It is then running a job, and
        # switching to it would interrupt that job's own wait.
        if self._parked:
            self._greenlet.switch()

    def _throw_now(self, exc: BaseException, still_wanted: Callable[[], bool]) -> None:
        if still_wanted():
            self._greenlet.throw(exc)


def keep_thread_locals() -> None:
    """Let the calling slot run further jobs although it has thread-local values."""
    getcurrent().__dict__[KEEPS_LOCALS] = True


def discard_thread_locals() -> None:
    """Undo ``keep_thread_locals``, so that the calling slot exits after its job."""
    getcurrent().__dict__.pop(KEEPS_LOCALS, None)


def watch_for_exit() -> Callable[[], bool]:
    """Return a function that says whether the calling green thread has exited. It does not keep the thread alive."""
    reference = weakref.ref(getcurrent())

    def has_exited() -> bool:
        thread = reference()
        return thread is None or bool(thread.dead)

    return has_exited


def track_timeouts(timeout_class: Any) -> None:
    """Make ``timeout_class`` record each timeout on the greenlet that starts it. Idempotent.

    ``gevent.Timeout`` and ``eventlet.Timeout`` raise in that greenlet, whatever it is doing by then. One that a task
    left running would hit the next task in the same slot, so ``SlotHandle.clean`` cancels it.
    """
    start = timeout_class.start
    if hasattr(start, "greenworker_tracks"):
        return

    def tracking(timeout: Any) -> Any:
        started = start(timeout)
        tracked = getcurrent().__dict__.setdefault(TIMEOUTS, [])
        if len(tracked) > PRUNE_THRESHOLD:
            tracked[:] = [each for each in tracked if each.pending]
        tracked.append(timeout)
        return started

    tracking.greenworker_tracks = True  # type: ignore[attr-defined]
    timeout_class.start = tracking


def cancel_pending(timeouts: Iterable[Any]) -> None:
    """Cancel the timeouts that have not fired yet."""
    for timeout in timeouts:
        if timeout.pending:
            timeout.cancel()
