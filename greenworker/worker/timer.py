"""The timer step: a heap of scheduled calls, and one thread (green when patched) that runs them.

Cancelling an entry only marks it. It stays in the heap until it is due, or until more than half of the entries are
cancelled, at which point they are all purged. This keeps cancellation cheap and the heap bounded. An exception from one
call is logged and does not affect the others.
"""

from __future__ import annotations

import functools
import heapq
import itertools
import logging
import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.base.clock import Clock
from greenworker.base.threads import run_with_restart, yield_to_hub
from greenworker.bootsteps import Step

if TYPE_CHECKING:
    from greenworker.worker.controller import WorkController

logger = logging.getLogger(__name__)

IDLE_INTERVAL = 60.0  # seconds between checks of the heap when nothing is due
BATCH_SIZE = 200  # calls between yields; 100,000 entries due at once must not block the loop
PURGE_FLOOR = 64  # never purge for this many cancelled entries or fewer
STOP_TIMEOUT = 5.0  # seconds that `stop` waits for a running call


class HeapEntry:
    """A clock.TimerEntry. ``call`` is None once it has run or been cancelled, and is guarded by the timer's lock."""

    __slots__ = ("_timer", "call")

    def __init__(self, timer: HeapTimer, call: Callable[[], None]) -> None:
        self._timer = timer
        self.call: Callable[[], None] | None = call

    def cancel(self) -> None:
        self._timer.drop(self)


class UserCall:
    """A call scheduled by a user's boot step or signal receiver.

    It runs in its own (green) thread, so unlike the worker's own timer calls it may block.
    """

    def __init__(self, seconds: float, call: Callable[[], Any], *, repeated: bool) -> None:
        self._seconds = seconds
        self._call = call
        self._repeated = repeated
        self._cancelled = threading.Event()
        threading.Thread(target=self._run, name="user-timer", daemon=True).start()

    @property
    def canceled(self) -> bool:
        """Whether the call is finished or cancelled. The spelling is kombu's."""
        return self._cancelled.is_set()

    def cancel(self) -> None:
        """Cancel all further calls. Idempotent."""
        self._cancelled.set()

    def _run(self) -> None:
        while not self._cancelled.wait(self._seconds):
            try:
                self._call()
            except Exception:  # keep repeating, as Celery's timer does
                logger.exception("Timer callback %r failed", self._call)
            if not self._repeated:
                self.cancel()


class UserTimer:
    """The part of kombu's Timer API that boot steps and signal receivers use. Times are in seconds."""

    def call_after(
        self, secs: float, fun: Callable[..., Any], args: Sequence[Any] = (), kwargs: Any = None, priority: int = 0
    ) -> UserCall:
        """Call ``fun`` once, after ``secs`` seconds."""
        return UserCall(secs, functools.partial(fun, *args, **(kwargs or {})), repeated=False)

    def call_repeatedly(
        self, secs: float, fun: Callable[..., Any], args: Sequence[Any] = (), kwargs: Any = None, priority: int = 0
    ) -> UserCall:
        """Call ``fun`` every ``secs`` seconds, starting after one interval."""
        return UserCall(secs, functools.partial(fun, *args, **(kwargs or {})), repeated=True)

    def cancel(self, tref: Any) -> None:
        """Cancel a scheduled call."""
        tref.cancel()


class HeapTimer(UserTimer):
    """A clock.Timer that any number of greenlets and threads can share.

    Tests do not ``start`` it: they advance a fake clock and call ``run_due``. An entry takes about 180 bytes, not
    counting its function.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # Guards the heap, its count of cancelled entries, and the flags.
        self._lock = threading.Lock()
        # Released to wake the thread. Not a Condition, because notifying one yields to other greenlets.
        self._wakeup = threading.Lock()
        self._wakeup.acquire()
        self._heap: list[tuple[float, int, HeapEntry]] = []
        self._cancelled = 0
        self._numbers = itertools.count()  # tie-breaker: entries with equal deadlines run in creation order
        self._running = False
        self._thread: threading.Thread | None = None

    def __len__(self) -> int:
        """Return the number of pending calls."""
        return len(self._heap) - self._cancelled

    def call_at(self, deadline: float, call: Callable[[], None]) -> HeapEntry:
        entry = HeapEntry(self, call)
        with self._lock:
            item = (deadline, next(self._numbers), entry)
            heapq.heappush(self._heap, item)
            if self._heap[0] is item:  # earlier than whatever the thread is waiting for
                self._notify()
        return entry

    def call_later(self, delay: float, call: Callable[[], None]) -> HeapEntry:
        return self.call_at(self._clock.monotonic() + delay, call)

    def start(self) -> None:
        """Start running calls. Idempotent."""
        with self._lock:
            if self._running:
                return
            self._running = True
            self._thread = threading.Thread(
                target=run_with_restart, args=("timer", self._run), name="greenworker-timer", daemon=True
            )
        self._thread.start()

    def stop(self) -> None:
        """Stop, wait for the running call, and drop all pending entries."""
        with self._lock:
            thread, self._thread = self._thread, None
            self._running = False
            for item in self._heap:
                item[2].call = None
            self._heap.clear()
            self._cancelled = 0
            self._notify()
        if thread is not None and thread is not threading.current_thread():
            thread.join(STOP_TIMEOUT)
            if thread.is_alive():
                logger.warning("A timer callback is still running after %g s; not waiting for it", STOP_TIMEOUT)

    def run_due(self, limit: int = BATCH_SIZE) -> int:
        """Run up to ``limit`` due calls in order, and return how many ran."""
        count = 0
        while count < limit and (call := self._take_due()) is not None:
            count += 1
            try:
                call()
            except BaseException:  # including SystemExit and GreenletExit: the other calls must still run
                logger.exception("A timer callback failed")
        return count

    def drop(self, entry: HeapEntry) -> None:
        """Cancel ``entry``."""
        with self._lock:
            if entry.call is None:
                return
            entry.call = None
            self._cancelled += 1
            if self._cancelled > PURGE_FLOOR and self._cancelled * 2 > len(self._heap):
                self._heap = [item for item in self._heap if item[2].call is not None]
                heapq.heapify(self._heap)
                self._cancelled = 0

    def _run(self) -> None:
        while self._wait():
            if self.run_due() == BATCH_SIZE:
                yield_to_hub()

    def _wait(self) -> bool:
        """Wait until a call is due. Return False if the timer was stopped."""
        while True:
            with self._lock:
                if not self._running:
                    return False
                delay = self._heap[0][0] - self._clock.monotonic() if self._heap else IDLE_INTERVAL
            if delay <= 0:
                return True
            self._wakeup.acquire(timeout=min(delay, IDLE_INTERVAL))

    def _notify(self) -> None:
        """Interrupt the thread's current wait, or its next one. The caller must hold the lock."""
        if self._wakeup.locked():
            self._wakeup.release()

    def _take_due(self) -> Callable[[], None] | None:
        with self._lock:
            while self._heap and self._heap[0][0] <= self._clock.monotonic():
                entry = heapq.heappop(self._heap)[2]
                if entry.call is not None:
                    call, entry.call = entry.call, None
                    return call
                self._cancelled -= 1
            return None


class TimerStep(Step["WorkController"]):
    """Provides ``worker.timer``, which runs scheduled calls."""

    name: ClassVar[str] = "timer"

    def create(self, parent: WorkController) -> None:
        self.timer = HeapTimer(parent.clock)

    def start(self, parent: WorkController) -> None:
        self.timer.start()

    def stop(self, parent: WorkController) -> None:
        self.timer.stop()
