"""The Timer step: a heap of calls that are due later, and one thread (green when patched) that makes them.

Cancelling an entry only marks it. It stays in the heap until it is due, or until more than half of the heap is
cancelled entries; then they are all removed. So cancelling is cheap, and the heap stays bounded. A call that raises is
logged, and the others go on.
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
from greenworker.base.threads import keep_running, let_others_run
from greenworker.bootsteps import Step

if TYPE_CHECKING:
    from greenworker.worker.controller import WorkController

logger = logging.getLogger(__name__)

IDLE_INTERVAL = 60.0  # seconds between two looks at the heap when nothing is due
CALLS_A_TURN = 200  # then other greenlets get a turn: 100,000 entries due at once must not block the loop
PURGE_FLOOR = 64  # so few cancelled entries are never worth a purge
STOP_TIMEOUT = 5.0  # seconds that `stop` waits for a running call


class HeapEntry:
    """Implements clock.TimerEntry. ``call`` is None once it was made or cancelled; the timer's lock guards it."""

    __slots__ = ("_timer", "call")

    def __init__(self, timer: HeapTimer, call: Callable[[], None]) -> None:
        self._timer = timer
        self.call: Callable[[], None] | None = call

    def cancel(self) -> None:
        self._timer.drop(self)


class UserCall:
    """A call that a boot step or a receiver of the user's wants made later, in a (green) thread of its own: unlike the
    worker's calls, it may wait.
    """

    def __init__(self, seconds: float, call: Callable[[], Any], *, repeated: bool) -> None:
        self._seconds = seconds
        self._call = call
        self._repeated = repeated
        self._cancelled = threading.Event()
        threading.Thread(target=self._run, name="user's timer", daemon=True).start()

    @property
    def canceled(self) -> bool:
        """Whether no more calls are made; the spelling is kombu's."""
        return self._cancelled.is_set()

    def cancel(self) -> None:
        """Make no more calls. Harmless twice."""
        self._cancelled.set()

    def _run(self) -> None:
        while not self._cancelled.wait(self._seconds):
            try:
                self._call()
            except Exception:  # the next call may succeed, as with Celery's timer
                logger.exception("A call of the worker's timer failed: %r", self._call)
            if not self._repeated:
                self.cancel()


class UserTimer:
    """The methods of kombu's Timer that boot steps and receivers use. Times are seconds."""

    def call_after(
        self, secs: float, fun: Callable[..., Any], args: Sequence[Any] = (), kwargs: Any = None, priority: int = 0
    ) -> UserCall:
        """Call ``fun`` once."""
        return UserCall(secs, functools.partial(fun, *args, **(kwargs or {})), repeated=False)

    def call_repeatedly(
        self, secs: float, fun: Callable[..., Any], args: Sequence[Any] = (), kwargs: Any = None, priority: int = 0
    ) -> UserCall:
        """Call ``fun`` every ``secs`` seconds, for the first time after the first of these intervals."""
        return UserCall(secs, functools.partial(fun, *args, **(kwargs or {})), repeated=True)

    def cancel(self, tref: Any) -> None:
        """Make no more of these calls."""
        tref.cancel()


class HeapTimer(UserTimer):
    """Implements clock.Timer, for any number of greenlets and threads.

    Tests do not ``start`` it: they move the clock by hand and call ``run_due``. An entry takes about 180 bytes, besides
    the function that it calls.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # Under the lock: the heap, its count of cancelled entries, and the flags.
        self._lock = threading.Lock()
        # Released to end the thread's wait. Not a Condition: notifying one lets other greenlets run first.
        self._bell = threading.Lock()
        self._bell.acquire()
        self._heap: list[tuple[float, int, HeapEntry]] = []
        self._cancelled = 0
        self._numbers = itertools.count()  # entries due at the same time are called in the order they were made
        self._running = False
        self._thread: threading.Thread | None = None

    def __len__(self) -> int:
        """How many calls are to come."""
        return len(self._heap) - self._cancelled

    def call_at(self, deadline: float, call: Callable[[], None]) -> HeapEntry:
        entry = HeapEntry(self, call)
        with self._lock:
            item = (deadline, next(self._numbers), entry)
            heapq.heappush(self._heap, item)
            if self._heap[0] is item:  # due before everything the thread may be waiting for
                self._ring()
        return entry

    def call_later(self, delay: float, call: Callable[[], None]) -> HeapEntry:
        return self.call_at(self._clock.monotonic() + delay, call)

    def start(self) -> None:
        """Begin to make calls. Harmless twice."""
        with self._lock:
            if self._running:
                return
            self._running = True
            self._thread = threading.Thread(
                target=keep_running, args=("timer", self._run), name="greenworker-timer", daemon=True
            )
        self._thread.start()

    def stop(self) -> None:
        """Make no more calls, and wait for the one that runs. Entries that were not due yet are dropped."""
        with self._lock:
            thread, self._thread = self._thread, None
            self._running = False
            for item in self._heap:
                item[2].call = None
            self._heap.clear()
            self._cancelled = 0
            self._ring()
        if thread is not None and thread is not threading.current_thread():
            thread.join(STOP_TIMEOUT)
            if thread.is_alive():
                logger.warning("a call made by the timer has not ended after %g s; going on without it", STOP_TIMEOUT)

    def run_due(self, at_most: int = CALLS_A_TURN) -> int:
        """Make up to ``at_most`` of the calls that are due now, in order; returns how many were made."""
        made = 0
        while made < at_most and (call := self._take_due()) is not None:
            made += 1
            try:
                call()
            except BaseException:  # also SystemExit and GreenletExit: other calls still have to be made
                logger.exception("a call made by the timer failed")
        return made

    def drop(self, entry: HeapEntry) -> None:
        """See HeapEntry.cancel."""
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
            if self.run_due() == CALLS_A_TURN:
                let_others_run()

    def _wait(self) -> bool:
        """Wait until something is due. False: the timer was stopped."""
        while True:
            with self._lock:
                if not self._running:
                    return False
                delay = self._heap[0][0] - self._clock.monotonic() if self._heap else IDLE_INTERVAL
            if delay <= 0:
                return True
            self._bell.acquire(timeout=min(delay, IDLE_INTERVAL))

    def _ring(self) -> None:
        """End the thread's wait, or its next one. Called under the lock."""
        if self._bell.locked():
            self._bell.release()

    def _take_due(self) -> Callable[[], None] | None:
        with self._lock:
            while self._heap and self._heap[0][0] <= self._clock.monotonic():
                entry = heapq.heappop(self._heap)[2]
                if entry.call is not None:
                    call, entry.call = entry.call, None
                    return call
                self._cancelled -= 1
            return None


class Timer(Step["WorkController"]):
    """Makes calls when they are due: ``worker.timer``."""

    name: ClassVar[str] = "timer"

    def create(self, parent: WorkController) -> None:
        self._timer = parent.timer = HeapTimer(parent.clock)

    def start(self, parent: WorkController) -> None:
        self._timer.start()

    def stop(self, parent: WorkController) -> None:
        self._timer.stop()
