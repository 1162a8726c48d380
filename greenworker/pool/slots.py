"""The slot pool: greenlets (or threads) that are parked until they get a job, and a queue of waiting jobs.

Rules:

* A slot is either parked or has a job. Whatever its job raises, it leaves the pool only through ``_finish`` or
  ``_discard``, and is replaced while jobs are waiting. A parked slot also exits when the pool shrinks or closes.
* An abandoned slot no longer counts, and exits with its job. There are never more than ``size`` of them.
* An exception thrown at a job reaches that job or is discarded: see ``JobRun._admit``. A greenlet that was interrupted
  is not reused, because an interrupted wait may leave a pending switch behind.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextvars import Context
from functools import partial
from types import FrameType
from typing import Any

from greenworker.green.base import SlotHandle, SlotRunner
from greenworker.pool.base import Capabilities, Job, Pool, PoolClosedError, Run, RunState

logger = logging.getLogger(__name__)


STOP_TIMEOUT = 5.0  # seconds that `stop` waits for jobs that are still running


class JobRun:
    """Implements ``pool.base.Run``.

    The pool writes ``state``, under its lock. The job writes ``interruptible``, in its slot. ``handle`` is its slot
    while it runs, and None before and after. ``on_end`` is called, without the pool's lock, once that slot is free or
    abandoned. It must not block or raise, and may be called twice.
    """

    __slots__ = ("_owner", "connections", "handle", "interrupted", "interruptible", "job", "on_end", "state", "subject")

    def __init__(self, owner: Pool, job: Job, subject: Any, on_end: Callable[[Any], None] | None = None) -> None:
        self._owner = owner
        self.on_end = on_end
        self.job = job
        self.subject = subject
        self.state = RunState.WAITING
        self.handle: SlotHandle | None = None
        self.interruptible = False
        self.interrupted: BaseException | None = None
        self.connections: Iterable[Any] | None = None  # see ``green.task_runs.note_connection``

    @property
    def ended(self) -> bool:
        return self.state is RunState.ENDED or self.state is RunState.CANCELLED

    def throw(self, exc: BaseException, before: Callable[[], None] | None = None) -> bool:
        handle = self.handle
        if handle is None:
            return False
        return handle.throw(exc, partial(self._admit, exc, before))

    def raise_here(self, exc: BaseException) -> None:
        self.interrupted = exc
        raise exc

    def frame(self) -> FrameType | None:
        return self._owner.frame_of(self)

    def cancel(self) -> bool:
        return self._owner.cancel_run(self)

    def _admit(self, exc: BaseException, before: Callable[[], None] | None) -> bool:
        """Return whether to deliver ``exc``. Called at the moment of delivery, while the slot is switched out."""
        if self.handle is None or not self.interruptible:
            return False
        if before is not None:
            before()
        self.interrupted = exc
        return True


class SlotPool(Pool):
    """The pool for green threads. ``ThreadPool`` adds locking for native ones.

    A slot's ``run`` is set by the code that hands it a job, and cleared by the slot itself. ``_slots`` holds all slots,
    and ``_parked`` the idle ones. The most recently used slot is reused first, since its stack is warm and the others
    stay untouched. ``_queue`` fills only while every slot is busy.

    There is no lock: all of this runs in one hub, and only ``park`` and ``join`` yield. (A green lock takes 1 us, a
    third of the budget for starting a job.)
    """

    def __init__(self, runner: SlotRunner, size: int, capabilities: Capabilities, *, reuse: bool = True) -> None:
        if size < 1:
            raise ValueError(f"a pool needs at least one slot, not {size}")
        self.capabilities = capabilities
        self._runner = runner
        self._size = size
        self._reuse = reuse
        self.pending = 0
        self.is_open = False
        self._draining = False
        self._slots: set[SlotHandle] = set()
        self._abandoned: set[SlotHandle] = set()
        self._parked: list[SlotHandle] = []
        self._queue: deque[JobRun] = deque()
        self._drained: threading.Event | None = None

    @property
    def size(self) -> int:
        return self._size

    @property
    def busy(self) -> int:
        return len(self._slots) - len(self._parked)

    @property
    def waiting(self) -> int:
        return len(self._queue) + self.pending

    @property
    def free_slots(self) -> int:
        if self._draining or not self.is_open:
            return 0
        return self._size - len(self._slots) + len(self._parked) - len(self._queue)

    def start(self) -> None:
        self.is_open = True

    def submit(self, job: Job, subject: Any = None) -> JobRun:
        if not self.is_open:
            raise PoolClosedError("the pool accepts no jobs: it was not started, or was closed")
        run = JobRun(self, job, subject)
        self.submit_run(run)
        return run

    def submit_run(self, run: JobRun) -> None:
        if self._parked:
            slot = self._parked.pop()
            slot.run = run
            slot.wake()
        elif len(self._slots) < self._size:
            self._spawn(run)
        else:
            self._queue.append(run)

    def run_waiting(self) -> bool:
        return False

    def grow(self, n: int) -> None:
        self._size += n
        self._fill()

    def shrink(self, n: int) -> None:
        self._size = max(1, self._size - n)
        self._stop_parked(len(self._slots) - self._size)

    def runs(self) -> list[JobRun]:
        """Return the running jobs."""
        runs = [slot.run for slot in self._slots]
        return [run for run in runs if run is not None and run.state is RunState.RUNNING]

    def frame_of(self, run: JobRun) -> FrameType | None:
        handle = run.handle
        if handle is None:
            return None
        return handle.frame()

    def cancel_run(self, run: JobRun) -> bool:
        """See ``Run.cancel``. A run that was already handed to a slot stays there, and is skipped."""
        if run.state is not RunState.WAITING:
            return False
        run.state = RunState.CANCELLED
        with contextlib.suppress(ValueError):
            self._queue.remove(run)
        self._notify_if_drained()
        return True

    def abandon(self, run: Run) -> bool:
        slot = next((slot for slot in self._slots if slot.run is run), None)
        if slot is None or len(self._abandoned) >= self._size:
            return False
        self._abandoned.add(slot)
        self._remove(slot)
        self._fill()
        self._notify_if_drained()
        if isinstance(run, JobRun) and run.on_end is not None:
            run.on_end(run)
        return True

    def drain(self) -> None:
        self._draining = True

    def close(self) -> None:
        self.is_open = False
        self._stop_parked(len(self._parked))

    def join(self, timeout: float) -> bool:
        """Wait up to ``timeout`` seconds for all jobs to finish, and return whether they have."""
        drained = self._watch_drain()
        if drained is None:
            return True
        return drained.wait(timeout)

    def terminate(self, exc: BaseException) -> int:
        self._cancel_queued()
        return sum(run.throw(exc) for run in self.runs())

    def stop(self) -> None:
        self.close()
        self._cancel_queued()
        if not self.join(STOP_TIMEOUT):
            logger.warning("%d job(s) still running after %g s; abandoning them", self.busy, STOP_TIMEOUT)

    def serve(self, slot: SlotHandle) -> None:
        """Run jobs until the slot has to exit. This is the slot's main function."""
        while True:
            run = slot.run
            if run is None:  # the slot was woken up to exit
                return
            if self._begin(run, slot):
                # No job may see the context variables of the last one. Not every kind of slot can replace its context.
                if slot.reset_context():
                    self._run_job(run)
                else:
                    Context().run(self._run_job, run)
            stays = self._finish(slot, run)
            if run.on_end is not None:
                run.on_end(run)
            if not stays:
                run.interrupted = None  # its traceback has the task's connections, which remember their last run
                slot.reset_context()  # a dead greenlet keeps its context, and libraries may still refer to it
                return
            if not self._wait(slot):
                return

    def _begin(self, run: JobRun, slot: SlotHandle) -> bool:
        """Mark the run as started. Return False if it was cancelled after the handover, or is about to be."""
        will_be_cancelled = self._draining and run.subject is not None
        if run.state is not RunState.WAITING or will_be_cancelled:
            return False
        run.state = RunState.RUNNING
        run.handle = slot
        return True

    @staticmethod
    def _run_job(run: JobRun) -> None:
        try:
            run.job(run)
        except BaseException:  # a slot survives anything, even SystemExit and GreenletExit
            run.interruptible = False
            logger.critical("Unhandled exception in a pool job", exc_info=True)
        finally:
            run.interruptible = False
            run.handle = None
            run.subject = None  # it may refer to its run, and the cycle would need the garbage collector

    def _finish(self, slot: SlotHandle, run: JobRun) -> bool:
        """Finish the job, then take the next one or park. Return False if the slot must exit instead."""
        if run.state is RunState.RUNNING:
            run.state = RunState.ENDED
        slot.run = None
        clean = slot.clean()  # always called: it also cancels timeouts that the job left running
        abandoned = slot in self._abandoned
        is_reusable = self._reuse and clean and run.interrupted is None
        has_place = not abandoned and len(self._slots) <= self._size  # the pool may have shrunk
        may_get_work = self.is_open or bool(self._queue)
        stays = is_reusable and has_place and may_get_work
        if abandoned:
            self._abandoned.discard(slot)
        elif not stays:
            self._remove(slot)
            self._fill()
        elif self._queue:
            # Go through the hub: a queue of short jobs would otherwise keep the loop from its socket.
            slot.run = self._queue.popleft()
            slot.wake()
        else:
            slot.reset_context()  # the old context holds the request, whose arguments may be large
            self._parked.append(slot)
        if self._drained is not None:
            self._notify_if_drained()
        return stays

    def _wait(self, slot: SlotHandle) -> bool:
        """Park until there is a job. Return False if the slot must exit."""
        while True:
            try:
                alive = slot.park()
            except BaseException as exc:  # thrown late by code of a finished task; the pool must not lose a slot
                logger.warning("An idle slot received %s, meant for an earlier task; replacing the slot", repr(exc))
                alive = False
            if not alive:
                self._discard(slot)
                return False
            was_stopped = slot not in self._slots  # ``serve`` then finds no job, and returns
            if slot.run is not None or was_stopped:
                return True

    def _discard(self, slot: SlotHandle) -> None:
        """Discard a slot whose greenlet must not continue, and requeue any job that it was handed."""
        self._remove(slot)
        if slot in self._parked:
            self._parked.remove(slot)
        if slot.run is not None:
            self._queue.appendleft(slot.run)
            slot.run = None
        self._fill()

    def _fill(self) -> None:
        """Spawn slots for waiting jobs, up to the pool's size."""
        while self._queue and len(self._slots) < self._size:
            before = len(self._slots)
            self._spawn(self._queue.popleft())
            if len(self._slots) == before:
                return  # no slot could be spawned, and the job is back in the queue

    def _spawn(self, run: JobRun) -> None:
        self._slots.add(self._runner.spawn(SlotPool.serve, self, run))

    def _remove(self, slot: SlotHandle) -> None:
        self._slots.discard(slot)

    def _stop_parked(self, count: int) -> None:
        """Stop up to ``count`` parked slots, least recently used first."""
        count = min(max(0, count), len(self._parked))
        for slot in self._parked[:count]:
            self._remove(slot)
            slot.wake()
        del self._parked[:count]

    def _cancel_queued(self) -> None:
        for run in list(self._queue):
            run.cancel()

    def _is_drained(self) -> bool:
        return not self._queue and len(self._slots) == len(self._parked)

    def _watch_drain(self) -> threading.Event | None:
        """Return an event that is set when all jobs have finished, or None if they already have."""
        if self._is_drained():
            return None
        if self._drained is None:
            self._drained = threading.Event()
        return self._drained

    def _notify_if_drained(self) -> None:
        if self._drained is not None and self._is_drained():
            drained = self._drained
            self._drained = None
            drained.set()


class ThreadPool(SlotPool):
    """A thread-safe SlotPool for native threads.

    Threads do not hold the lock while they wait in ``park`` or ``join``. The lock is reentrant because the methods call
    each other.
    """

    def __init__(self, runner: SlotRunner, size: int, capabilities: Capabilities, *, reuse: bool = True) -> None:
        super().__init__(runner, size, capabilities, reuse=reuse)
        self._lock = threading.RLock()

    def submit(self, job: Job, subject: Any = None) -> JobRun:
        with self._lock:
            return super().submit(job, subject)

    def submit_run(self, run: JobRun) -> None:
        with self._lock:
            super().submit_run(run)

    def grow(self, n: int) -> None:
        with self._lock:
            super().grow(n)

    def shrink(self, n: int) -> None:
        with self._lock:
            super().shrink(n)

    def runs(self) -> list[JobRun]:
        with self._lock:
            return super().runs()

    def cancel_run(self, run: JobRun) -> bool:
        with self._lock:
            return super().cancel_run(run)

    def abandon(self, run: Run) -> bool:
        with self._lock:
            return super().abandon(run)

    def close(self) -> None:
        with self._lock:
            super().close()

    def _begin(self, run: JobRun, slot: SlotHandle) -> bool:
        with self._lock:
            return super()._begin(run, slot)

    def _finish(self, slot: SlotHandle, run: JobRun) -> bool:
        with self._lock:
            return super()._finish(slot, run)

    def _discard(self, slot: SlotHandle) -> None:
        with self._lock:
            super()._discard(slot)

    def _spawn(self, run: JobRun) -> None:
        try:
            super()._spawn(run)
        except RuntimeError:  # the system has run out of threads
            self._size = max(1, len(self._slots))
            self._queue.appendleft(run)  # for a running thread, or the next one that can be started
            logger.exception("Cannot start a new thread; the pool continues with %d", len(self._slots))

    def _watch_drain(self) -> threading.Event | None:
        with self._lock:
            return super()._watch_drain()

    def _cancel_queued(self) -> None:
        with self._lock:
            super()._cancel_queued()
