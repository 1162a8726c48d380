"""The pool of slots: parked greenlets (or threads) that wait for a job, and jobs that wait for a slot.

Rules this file keeps:

* A slot is in exactly one place: parked, or with a job. Whatever its job raised, it leaves through ``_finish`` or
  ``_lose`` alone, and is replaced as long as jobs wait. A parked one also ends when the pool shrinks or closes.
* A slot that was given up counts no more, and ends with its job. There are never more of them than slots.
* What is thrown into a job reaches that job or nobody: see ``JobRun._admit``. A greenlet that was thrown into is not
  used again, because waits that were broken off may leave a late switch behind.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections import deque
from contextvars import Context
from functools import partial
from types import FrameType
from typing import Any, Protocol

from greenworker.green.base import SlotHandle, SlotRunner
from greenworker.pool.base import Capabilities, Job, PoolClosedError, Run, RunState

logger = logging.getLogger(__name__)

# An enum's members are slow to reach in Python 3.11, and these are reached six times a job.
WAITING, RUNNING, ENDED, CANCELLED = RunState.WAITING, RunState.RUNNING, RunState.ENDED, RunState.CANCELLED
STOP_TIMEOUT = 5.0  # seconds that `stop` waits for jobs that nobody ended before


class Line(Protocol):
    """The pool, as far as its runs know it."""

    def take_out(self, run: JobRun) -> bool:
        """Cancel a run that has not begun. False if it has."""


class JobRun:
    """Implements pool/base.Run.

    ``state`` is written by the pool, under its lock. ``interruptible`` is written by the job, in its slot.
    ``handle`` is the slot it runs in, and None before and after.
    """

    __slots__ = ("_line", "handle", "interrupted", "interruptible", "job", "state", "subject")

    def __init__(self, line: Line, job: Job, subject: Any) -> None:
        self._line = line
        self.job = job
        self.subject = subject
        self.state = WAITING
        self.handle: SlotHandle | None = None
        self.interruptible = False
        self.interrupted: BaseException | None = None

    @property
    def ended(self) -> bool:
        return self.state is ENDED or self.state is CANCELLED

    def throw(self, exc: BaseException) -> bool:
        handle = self.handle
        return handle is not None and handle.throw(exc, partial(self._admit, exc))

    def raise_here(self, exc: BaseException) -> None:
        self.interrupted = exc
        raise exc

    def frame(self) -> FrameType | None:
        handle = self.handle
        return None if handle is None else handle.frame()

    def cancel(self) -> bool:
        return self._line.take_out(self)

    def _admit(self, exc: BaseException) -> bool:
        """Asked at the very moment of delivery, with the slot switched out: is it still this run, and interruptible?"""
        if self.handle is None or not self.interruptible:
            return False
        self.interrupted = exc
        return True


class SlotPool:
    """Implements pool/base.Pool for green threads; ``ThreadPool`` adds what real ones need.

    A slot's ``run`` is set by whoever hands it a job; the slot itself clears it.
    ``_slots`` are all of them, ``_parked`` those without a job, the last one used is used next (its stack is warm, and
    the others stay untouched). ``_line`` is filled only while every slot has a job. There is no lock: all of this runs
    in one hub, and nothing here is switched out but in ``park`` and ``join``. (A green lock costs 1 us each time, which
    is a third of what starting a job may cost.)
    """

    def __init__(self, runner: SlotRunner, size: int, capabilities: Capabilities, *, reuse: bool = True) -> None:
        if size < 1:
            raise ValueError(f"a pool needs at least one slot, not {size}")
        self.capabilities = capabilities
        self._runner = runner
        self._size = size
        self._reuse = reuse
        self._open = False
        self._draining = False
        self._slots: set[SlotHandle] = set()
        self._given_up: set[SlotHandle] = set()
        self._parked: list[SlotHandle] = []
        self._line: deque[JobRun] = deque()
        self._drained: threading.Event | None = None

    @property
    def size(self) -> int:
        return self._size

    @property
    def busy(self) -> int:
        return len(self._slots) - len(self._parked)

    @property
    def waiting(self) -> int:
        return len(self._line)

    def start(self) -> None:
        self._open = True

    def submit(self, job: Job, subject: Any = None) -> JobRun:
        if not self._open:
            raise PoolClosedError("the pool takes no jobs: it was not started, or was closed")
        run = JobRun(self, job, subject)
        if self._parked:
            slot = self._parked.pop()
            slot.run = run
            slot.wake()
        elif len(self._slots) < self._size:
            self._spawn(run)
        else:
            self._line.append(run)
        return run

    def run_waiting(self) -> bool:
        return False

    def grow(self, n: int) -> None:
        self._size += n
        self._fill()

    def shrink(self, n: int) -> None:
        self._size = max(1, self._size - n)
        self._end_parked(len(self._slots) - self._size)

    def runs(self) -> list[JobRun]:
        runs = [slot.run for slot in self._slots]
        return [run for run in runs if run is not None and run.state is RUNNING]

    def take_out(self, run: JobRun) -> bool:
        """See JobRun.cancel. One that was handed to a slot already stays there, and is passed over."""
        if run.state is not WAITING:
            return False
        run.state = CANCELLED
        with contextlib.suppress(ValueError):
            self._line.remove(run)
        self._tell_if_drained()
        return True

    def give_up(self, run: Run) -> bool:
        slot = next((slot for slot in self._slots if slot.run is run), None)
        if slot is None or len(self._given_up) >= self._size:
            return False
        self._given_up.add(slot)
        self._slots.discard(slot)
        self._fill()
        self._tell_if_drained()
        return True

    def drain(self) -> None:
        self._draining = True

    def close(self) -> None:
        self._open = False
        self._end_parked(len(self._parked))

    def join(self, timeout: float) -> bool:
        drained = self._watch_drain()
        return drained is None or drained.wait(timeout)

    def terminate(self, exc: BaseException) -> int:
        self._cancel_line()
        return sum(run.throw(exc) for run in self.runs())

    def stop(self) -> None:
        self.close()
        self._cancel_line()
        if not self.join(STOP_TIMEOUT):
            logger.warning("%d jobs still run after %g s; they are left behind", self.busy, STOP_TIMEOUT)

    def serve(self, slot: SlotHandle) -> None:
        """A slot's life, run inside it."""
        while (run := slot.run) is not None:  # None: woken to end
            if self._begin(run, slot):
                if slot.renew_context():
                    self._run_job(run)
                else:
                    Context().run(self._run_job, run)
            if not (self._finish(slot, run) and self._wait(slot)):
                return

    def _begin(self, run: JobRun, slot: SlotHandle) -> bool:
        """False if it was cancelled since it was handed over, or is about to be."""
        if run.state is not WAITING or (self._draining and run.subject is not None):
            return False
        run.state = RUNNING
        run.handle = slot
        return True

    @staticmethod
    def _run_job(run: JobRun) -> None:
        try:
            run.job(run)
        except BaseException:  # whatever it is (SystemExit, GreenletExit): the slot outlives its jobs
            run.interruptible = False
            logger.critical("an exception escaped from a job of the pool", exc_info=True)
        finally:
            run.interruptible = False
            run.handle = None
            run.subject = None  # it may know its run: two that know each other only the garbage collector can free

    def _finish(self, slot: SlotHandle, run: JobRun) -> bool:
        """Give up the job; take the next, or park, or leave. Returns False to leave."""
        if run.state is RUNNING:
            run.state = ENDED
        slot.run = None
        clean = slot.clean()  # in any case, as it also ends the timeouts that the job has left running
        given_up = slot in self._given_up
        stays = (
            self._reuse
            and not given_up
            and run.interrupted is None
            and len(self._slots) <= self._size
            and (self._open or bool(self._line))
            and clean
        )
        if given_up:
            self._given_up.discard(slot)
        elif not stays:
            self._slots.discard(slot)
            self._fill()
        elif self._line:
            # Through the hub and not at once: a line of short jobs would keep the loop from its socket.
            slot.run = self._line.popleft()
            slot.wake()
        else:
            slot.renew_context()  # the old one has the request, whose arguments may be large
            self._parked.append(slot)
        if self._drained is not None:
            self._tell_if_drained()
        return stays

    def _wait(self, slot: SlotHandle) -> bool:
        """Park until there is a job. False: the slot must leave."""
        while True:
            try:
                alive = slot.park()
            except BaseException as exc:  # thrown late by code of a task that is over; the slot must not be lost by it
                logger.warning("a parked slot got a %s that was meant for a task before; it is replaced", repr(exc))
                alive = False
            if not alive:
                self._lose(slot)
                return False
            if slot.run is not None or slot not in self._slots:
                return True

    def _lose(self, slot: SlotHandle) -> None:
        """Give up a slot whose greenlet must not go on, and find another one for the job it may have been handed."""
        self._slots.discard(slot)
        if slot in self._parked:
            self._parked.remove(slot)
        if slot.run is not None:
            self._line.appendleft(slot.run)
            slot.run = None
        self._fill()

    def _fill(self) -> None:
        """Start slots for those that wait, as many as may be."""
        while self._line and len(self._slots) < self._size:
            before = len(self._slots)
            self._spawn(self._line.popleft())
            if len(self._slots) == before:
                return  # there is none to be had, and the job is back in the line

    def _spawn(self, run: JobRun) -> None:
        self._slots.add(self._runner.spawn(SlotPool.serve, self, run))

    def _end_parked(self, count: int) -> None:
        """End up to ``count`` parked slots, those longest unused first."""
        count = min(max(0, count), len(self._parked))
        for slot in self._parked[:count]:
            self._slots.discard(slot)
            slot.wake()
        del self._parked[:count]

    def _cancel_line(self) -> None:
        for run in list(self._line):
            run.cancel()

    def _is_drained(self) -> bool:
        return not self._line and len(self._slots) == len(self._parked)

    def _watch_drain(self) -> threading.Event | None:
        """An event that is set when every job has ended; None if they have."""
        if self._is_drained():
            return None
        self._drained = self._drained or threading.Event()
        return self._drained

    def _tell_if_drained(self) -> None:
        if self._drained is not None and self._is_drained():
            drained, self._drained = self._drained, None
            drained.set()


class ThreadPool(SlotPool):
    """The same for threads, with a lock around everything that several may do at once; any thread may call it.

    Threads that wait in ``park`` and ``join`` do not hold the lock. It is reentrant, because the methods call each
    other.
    """

    def __init__(self, runner: SlotRunner, size: int, capabilities: Capabilities, *, reuse: bool = True) -> None:
        super().__init__(runner, size, capabilities, reuse=reuse)
        self._lock = threading.RLock()

    def submit(self, job: Job, subject: Any = None) -> JobRun:
        with self._lock:
            return super().submit(job, subject)

    def grow(self, n: int) -> None:
        with self._lock:
            super().grow(n)

    def shrink(self, n: int) -> None:
        with self._lock:
            super().shrink(n)

    def runs(self) -> list[JobRun]:
        with self._lock:
            return super().runs()

    def take_out(self, run: JobRun) -> bool:
        with self._lock:
            return super().take_out(run)

    def give_up(self, run: Run) -> bool:
        with self._lock:
            return super().give_up(run)

    def close(self) -> None:
        with self._lock:
            super().close()

    def _begin(self, run: JobRun, slot: SlotHandle) -> bool:
        with self._lock:
            return super()._begin(run, slot)

    def _finish(self, slot: SlotHandle, run: JobRun) -> bool:
        with self._lock:
            return super()._finish(slot, run)

    def _lose(self, slot: SlotHandle) -> None:
        with self._lock:
            super()._lose(slot)

    def _spawn(self, run: JobRun) -> None:
        try:
            super()._spawn(run)
        except RuntimeError:  # the system gives no more threads
            self._size = max(1, len(self._slots))
            self._line.appendleft(run)  # for one of the running threads, or the next one that can be started
            logger.exception("no new thread can be started; the pool goes on with %d", len(self._slots))

    def _watch_drain(self) -> threading.Event | None:
        with self._lock:
            return super()._watch_drain()

    def _cancel_line(self) -> None:
        with self._lock:
            super()._cancel_line()
