"""Threads that work in the background (green ones in a patched process): one that runs a loop, and one with a queue.

The start/stop contract, which ``tests/support/stress.py`` checks:

* ``start`` is harmless twice. If no thread can be started, it raises, and the next call tries again.
* ``stop`` ends every ``pause`` and ``wait``, and returns when the thread has ended, or after ``timeout`` seconds. It is
  harmless before ``start``, twice, and in the thread itself, which then ends soon after.
* ``start`` works again after ``stop``. There is never more than one thread: if the old one still hangs, it goes on.
* Whatever is raised is logged, and does not end the thread, since others wait for what it does.
* The thread begins without the contextvars of the task that happened to start it.

Long-lived threads that need no such start and stop run their loop in ``keep_running``.
"""

from __future__ import annotations

import contextlib
import contextvars
import gc
import logging
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import compress
from operator import call
from typing import Any, Generic, TypeVar

from greenworker.base.clock import backoff

logger = logging.getLogger(__name__)

Job = TypeVar("Job")
Returned = TypeVar("Returned")

RESTART_DELAY = 1.0  # seconds before a loop that has failed begins anew
# Seconds that one wait for jobs lasts at most. A job ends it, except one that a native thread has put into the queue of
# a green one: not every library wakes a greenlet from there.
IDLE_INTERVAL = 5.0

LONGEST_STRETCH = 0.02  # seconds of work with a Pacer until others have a turn


def let_others_run() -> None:
    """Give all other green threads a turn, those included that wait for a timer or a socket.

    For work in pieces. After ``sleep(0)``, gevent looks at timers and sockets only every 50th time.
    """
    time.sleep(1e-6)


def keep_running(
    name: str,
    loop: Callable[[], object],
    pause: Callable[[float], object] | None = None,
    log: Callable[..., object] = logger.error,
) -> None:
    """Call ``loop`` until it returns. Whatever it raises is logged, and it is restarted after RESTART_DELAY.

    ``pause`` is ``time.sleep`` by default; if it returns True, there is no restart.
    """
    while True:
        try:
            loop()
            return
        except BaseException:  # also SystemExit: others rely on this thread
            with contextlib.suppress(Exception):  # logging may be what has failed
                log("Thread %r failed; restarting it in %g s", name, RESTART_DELAY, exc_info=sys.exc_info())
        if (pause or time.sleep)(RESTART_DELAY):
            return


def without_gc(function: Callable[..., Returned], *args: Any) -> Returned:
    """Call ``function``, which must be written in C, while neither the garbage collector nor another thread can run.

    This is the only safe way to read another thread's frames on Python 3.11: creating a frame object can start a
    collection, a finalizer can release the GIL, and the other thread then frees the frames that are being read.

    All steps are made in one call into C. With Python code between them, two threads could leave the collector
    disabled, or enable it in the middle of each other's call.
    """
    enabled: list[bool] = []
    save = partial(enabled.extend, map(call, [gc.isenabled]))
    restore: Callable[[], Any] = partial(list, map(call, compress([gc.enable], enabled)))
    steps: Sequence[Callable[[], Any]] = save, gc.disable, partial(function, *args), restore
    try:
        returned: Returned = list(map(call, steps))[2]
    finally:
        restore()  # does nothing the second time
    return returned


class Pacer:
    """Yields to other green threads at regular intervals during a long CPU-bound loop."""

    def __init__(self) -> None:
        self._turn_at = time.monotonic() + LONGEST_STRETCH

    def step(self) -> None:
        """Call it after each small step: others run if they have waited for LONGEST_STRETCH."""
        if time.monotonic() >= self._turn_at:
            let_others_run()
            self._turn_at = time.monotonic() + LONGEST_STRETCH


class LoopThread:
    """Runs ``loop`` from ``start`` to ``stop``.

    The loop returns soon after ``stopping`` is True. It may return earlier if there is nothing to do; then the thread
    ends until the next ``start``.
    """

    def __init__(self, name: str, loop: Callable[[], None]) -> None:
        self.name = name
        self._loop = loop
        self._lock = threading.Lock()  # for the next two, and for ``stopping`` where it is written
        self._thread: threading.Thread | None = None
        self._start_again = False  # ``start`` was called while the thread ran, which may be just about to end
        self._stopping = threading.Event()
        self._bell = threading.Event()

    @property
    def running(self) -> bool:
        """Whether it was started, and neither stopped nor ended by itself."""
        return self._thread is not None and not self._stopping.is_set()

    @property
    def stopping(self) -> bool:
        """Whether the loop has to end."""
        return self._stopping.is_set()

    def start(self) -> None:
        """See the contract above."""
        with self._lock:
            self._stopping.clear()
            self._start_again = self._thread is not None
            if self._thread is None:
                thread = threading.Thread(target=self._run, name=self.name, daemon=True)
                contextvars.Context().run(thread.start)
                self._thread = thread

    def stop(self, timeout: float) -> bool:
        """See the contract above. Returns False if the thread still hangs."""
        with self._lock:
            thread = self._thread
            self._start_again = False
            self._stopping.set()
        self._bell.set()
        if thread is None or thread is threading.current_thread():
            return True
        thread.join(timeout)
        return not thread.is_alive()

    def ring(self) -> None:
        """End the loop's ``wait``, or its next one."""
        self._bell.set()

    def wait(self, seconds: float) -> None:
        """For the loop: wait until somebody rings."""
        self._bell.wait(seconds)
        self._bell.clear()

    def pause(self, seconds: float) -> bool:
        """For the loop: wait for that long, whoever rings. Returns whether it has to end."""
        return self._stopping.wait(seconds)

    def _run(self) -> None:
        goes_on = True
        while goes_on:
            keep_running(self.name, self._loop, self.pause)
            with self._lock:
                goes_on, self._start_again = self._start_again, False
                if not goes_on:
                    self._thread = None


class QueueThread(LoopThread, Generic[Job]):
    """Works off jobs in their order, many at a time. Any greenlet or thread may put them, also before ``start``.

    ``stop`` lets what waits be done; what fails then is not tried again. What is left stays in the queue.
    """

    def __init__(
        self,
        name: str,
        work: Callable[[Sequence[Job]], Sequence[Job]],
        *,
        most: int,
        weigh: Callable[[Job], int] = lambda _: 0,
        most_weight: int = 1,
        retry_delays: tuple[float, float] = (0.1, 5.0),
        failed_first: bool = True,
        stays: bool = True,
        upkeep: Callable[[], float] = lambda: IDLE_INTERVAL,
    ) -> None:
        """``work`` is given up to ``most`` jobs, or fewer if these have ``most_weight`` together. It returns those that
        have to be tried again.

        There is a delay before that, between the shortest and the longest of ``retry_delays``, and the next batches are
        smaller, so that a job that spoils its batch is soon alone in one. ``failed_first``: keep the order of jobs;
        else others come first. ``stays``: the thread waits for more jobs when all are done; else it ends, and whoever
        puts a job calls ``start`` after that. ``upkeep`` is called now and then, and returns in how many seconds to
        call it again.
        """
        super().__init__(name, self._serve)
        self._work = work
        self._most = most
        self._weigh = weigh
        self._most_weight = most_weight
        self._retry_delays = retry_delays
        self._failed_first = failed_first
        self._stays = stays
        self._upkeep = upkeep
        self._jobs: deque[Job] = deque()

    def put(self, job: Job) -> None:
        """Have ``job`` done soon. Does not wait."""
        self._jobs.append(job)
        self._bell.set()

    def clear(self) -> None:
        """Drop all jobs that wait."""
        self._jobs.clear()

    def _serve(self) -> None:
        most, delays = self._most, backoff(*self._retry_delays)
        upkeep_at = 0.0
        batch: Sequence[Job]
        failed: Sequence[Job]
        while self._jobs or (self._stays and not self.stopping):
            if time.monotonic() >= upkeep_at:
                upkeep_at = time.monotonic() + self._upkeep()
            if not self._jobs:
                batch = failed = ()  # they may be large, and the wait long
                self.wait(min(IDLE_INTERVAL, max(0.001, upkeep_at - time.monotonic())))
                continue
            batch = self._take(most)
            failed = self._try(batch)
            if failed:
                most = max(1, len(batch) // 4)
                self._put_back(failed)
                if self.pause(next(delays)):
                    return
            elif most < self._most:
                most, delays = min(most * 4, self._most), backoff(*self._retry_delays)

    def _take(self, most: int) -> list[Job]:
        batch: list[Job] = []
        weight = 0
        while self._jobs and len(batch) < most and weight < self._most_weight:
            batch.append(job := self._jobs.popleft())
            weight += self._weigh(job)
        return batch

    def _try(self, batch: Sequence[Job]) -> Sequence[Job]:
        try:
            return self._work(batch)
        except BaseException:  # also SystemExit: see the contract
            logger.exception("The thread %r could not do %d jobs, and drops them", self.name, len(batch))
            return ()

    def _put_back(self, failed: Sequence[Job]) -> None:
        if self._failed_first:
            self._jobs.extendleft(reversed(failed))
        else:
            self._jobs.extend(failed)
