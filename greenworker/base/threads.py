"""Background threads (green in a patched process): one that runs a loop, and one that works through a queue.

The start/stop contract, which ``tests/support/bootsteps/stress.py`` checks:

* ``start`` is idempotent. If no thread can be started it raises, and the next call tries again.
* ``stop`` interrupts every ``pause`` and ``wait``, and returns when the thread has exited or after ``timeout`` seconds.
  It is idempotent and safe before ``start``. It may be called from the thread itself, which then exits soon after.
* ``start`` works again after ``stop``. There is never more than one thread: if the old one is still stuck, it is
  reused.
* Any exception is logged and does not kill the thread, since other code depends on it.
* The thread does not inherit the contextvars of the task that happened to start it.

Long-lived threads that do not need this contract run their loop in ``run_with_restart``.
"""

from __future__ import annotations

import contextlib
import contextvars
import logging
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from greenworker.base.clock import backoff

logger = logging.getLogger(__name__)


RESTART_DELAY = 1.0  # seconds before a failed loop is restarted
# The longest wait for jobs, in seconds. A new job normally interrupts the wait, but not always when a native thread
# adds it to a green thread's queue: not every backend can wake a greenlet from there.
IDLE_INTERVAL = 5.0

YIELD_INTERVAL = 0.02  # seconds of work between a Yielder's yields


def yield_to_hub() -> None:
    """Yield to all other green threads, including those waiting on a timer or socket.

    Use it between chunks of work. ``sleep(0)`` is not enough: gevent then polls timers and sockets only every 50th
    time.
    """
    time.sleep(1e-6)


def run_with_restart(
    name: str,
    loop: Callable[[], object],
    pause: Callable[[float], object] | None = None,
    log: Callable[..., object] = logger.error,
) -> None:
    """Call ``loop`` until it returns normally. On any exception, log it and restart after RESTART_DELAY.

    ``pause`` defaults to ``time.sleep``. If it returns True, the loop is not restarted.
    """
    while True:
        try:
            loop()
            return
        except BaseException:  # including SystemExit: other code relies on this thread
            with contextlib.suppress(Exception):  # logging itself may be what failed
                log("Thread %r failed; restarting it in %g s", name, RESTART_DELAY, exc_info=sys.exc_info())
        if (pause or time.sleep)(RESTART_DELAY):
            return


class Yielder:
    """Yields to other green threads at regular intervals during a long CPU-bound loop."""

    def __init__(self) -> None:
        self._yield_at = time.monotonic() + YIELD_INTERVAL

    def step(self) -> None:
        """Yield if YIELD_INTERVAL has passed since the last yield. Call this after each small unit of work."""
        if time.monotonic() >= self._yield_at:
            yield_to_hub()
            self._yield_at = time.monotonic() + YIELD_INTERVAL


class LoopThread:
    """Runs ``loop`` in a thread from ``start`` until ``stop``.

    The loop must return soon after ``stopping`` becomes True. It may return earlier if there is nothing to do; the
    thread then exits until the next ``start``.
    """

    def __init__(self, name: str, loop: Callable[[], None]) -> None:
        self.name = name
        self._loop = loop
        self._lock = threading.Lock()  # guards the next two, and writes to ``_stopping``
        self._thread: threading.Thread | None = None
        self._start_again = False  # ``start`` was called while the thread was running, possibly about to exit
        self._stopping = threading.Event()
        self._wakeup = threading.Event()

    @property
    def running(self) -> bool:
        """Whether the thread was started, and has neither been stopped nor exited."""
        return self._thread is not None and not self._stopping.is_set()

    @property
    def stopping(self) -> bool:
        """Whether the loop must exit."""
        return self._stopping.is_set()

    def start(self) -> None:
        """Start the thread: see the contract in the module docstring."""
        with self._lock:
            self._stopping.clear()
            self._start_again = self._thread is not None
            if self._thread is None:
                thread = threading.Thread(target=self._run, name=self.name, daemon=True)
                contextvars.Context().run(thread.start)
                self._thread = thread

    def stop(self, timeout: float) -> bool:
        """Stop the thread: see the contract in the module docstring. Return False if it is still running."""
        with self._lock:
            thread = self._thread
            self._start_again = False
            self._stopping.set()
        self._wakeup.set()
        if thread is None or thread is threading.current_thread():
            return True
        thread.join(timeout)
        return not thread.is_alive()

    def notify(self) -> None:
        """Interrupt the loop's current ``wait``, or its next one."""
        self._wakeup.set()

    def wait(self, seconds: float) -> None:
        """Wait for ``notify``, for at most ``seconds``. Call from the loop."""
        self._wakeup.wait(seconds)
        self._wakeup.clear()

    def pause(self, seconds: float) -> bool:
        """Sleep for ``seconds``, ignoring ``notify``. Return True if the loop must exit. Call from the loop."""
        return self._stopping.wait(seconds)

    def _run(self) -> None:
        again = True
        while again:
            run_with_restart(self.name, self._loop, self.pause)
            with self._lock:
                again, self._start_again = self._start_again, False
                if not again:
                    self._thread = None


class QueueThread[Job](LoopThread):
    """Processes jobs in order, in batches. Any greenlet or thread may add jobs, even before ``start``.

    ``stop`` lets the queued jobs run, but does not retry those that fail. Unprocessed jobs stay in the queue.
    """

    def __init__(
        self,
        name: str,
        work: Callable[[Sequence[Job]], Sequence[Job]],
        *,
        max_batch: int,
        weigh: Callable[[Job], int] = lambda _: 0,
        max_weight: int = 1,
        retry_delays: tuple[float, float] = (0.1, 5.0),
        keep_order: bool = True,
        persistent: bool = True,
        maintenance: Callable[[], float] = lambda: IDLE_INTERVAL,
    ) -> None:
        """``work`` processes a batch and returns the jobs to retry.

        A batch has up to ``max_batch`` jobs, or fewer once their total weight reaches ``max_weight``. Retries back off
        within the bounds of ``retry_delays`` and use smaller batches, so that a job that fails its whole batch is soon
        isolated.

        * ``keep_order``: retry failed jobs before newer ones, rather than after them.
        * ``persistent``: wait for more jobs when the queue is empty. Otherwise the thread exits, and callers must call
          ``start`` after each ``put``.
        * ``maintenance``: called periodically. It returns the seconds until its next call.
        """
        super().__init__(name, self._serve)
        self._work = work
        self._max_batch = max_batch
        self._weigh = weigh
        self._max_weight = max_weight
        self._retry_delays = retry_delays
        self._keep_order = keep_order
        self._persistent = persistent
        self._maintenance = maintenance
        self._jobs: deque[Job] = deque()

    def put(self, job: Job) -> None:
        """Queue ``job``, without waiting."""
        self._jobs.append(job)
        self._wakeup.set()

    def clear(self) -> None:
        """Discard all queued jobs."""
        self._jobs.clear()

    def _serve(self) -> None:
        batch_size, delays = self._max_batch, backoff(*self._retry_delays)
        maintenance_at = 0.0
        batch: Sequence[Job]
        failed: Sequence[Job]
        while self._jobs or (self._persistent and not self.stopping):
            if time.monotonic() >= maintenance_at:
                maintenance_at = time.monotonic() + self._maintenance()
            if not self._jobs:
                batch = failed = ()  # release them: they may be large, and the wait may be long
                self.wait(min(IDLE_INTERVAL, max(0.001, maintenance_at - time.monotonic())))
                continue
            batch = self._take(batch_size)
            failed = self._process(batch)
            if failed:
                batch_size = max(1, len(batch) // 4)
                self._requeue(failed)
                if self.pause(next(delays)):
                    return
            elif batch_size < self._max_batch:
                batch_size, delays = min(batch_size * 4, self._max_batch), backoff(*self._retry_delays)

    def _take(self, batch_size: int) -> list[Job]:
        batch: list[Job] = []
        weight = 0
        while self._jobs and len(batch) < batch_size and weight < self._max_weight:
            batch.append(job := self._jobs.popleft())
            weight += self._weigh(job)
        return batch

    def _process(self, batch: Sequence[Job]) -> Sequence[Job]:
        try:
            return self._work(batch)
        except BaseException:  # including SystemExit: see the contract
            logger.exception("Thread %r failed to process %d job(s) and dropped them", self.name, len(batch))
            return ()

    def _requeue(self, failed: Sequence[Job]) -> None:
        if self._keep_order:
            self._jobs.extendleft(reversed(failed))
        else:
            self._jobs.extend(failed)
