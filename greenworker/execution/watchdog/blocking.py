"""Finds and logs the task that blocks the green event loop, and keeps essential work going meanwhile.

A native thread samples the stack of the loop's thread whenever a beat (``lag.py``) is overdue, so tasks that do not
block cost nothing. Times are accurate to about one beat, and shorter blocks may be missed. During a block the thread
logs the task, triggers its time limits (``preemption.py``) and sends heartbeats to the broker. C code that holds the
GIL stops that thread too, and is reported with the help of a kernel timer.

Rejected alternative: ``greenlet.settrace`` gives exact times, but costs 0.25 us per switch (1 % of an empty task) and
does not show the line.

Rules:

* As in the guardian, the native thread never takes a lock that a green thread may hold, or waits in a patched function.
* It keeps no reference to a task's objects between samples, since they must not be finalized in this thread.
"""

from __future__ import annotations

import ctypes
import faulthandler
import logging
import os
import signal
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from types import FrameType
from typing import Any, NamedTuple

from greenworker.base.clock import Clock
from greenworker.base.records import record
from greenworker.base.threads import RESTART_DELAY
from greenworker.execution.interruption import NEVER
from greenworker.execution.request import Request
from greenworker.execution.run_times import RunTimes
from greenworker.execution.watchdog.lag import BEAT_INTERVAL, IDLE_INTERVAL, Lag
from greenworker.execution.watchdog.preemption import SIGNAL, find_request
from greenworker.green.base import Backend
from greenworker.green.cpu_wait import cpu_wait
from greenworker.green.stacks import (
    IMPORT_ADVICE,
    IMPORTING,
    STANDARD_ERROR,
    blocking_hint,
    describe_task,
    format_frame,
    is_project_frame,
    locate_block,
    log_without_locks,
    run_with_restart_native,
    thread_stack,
)

logger = logging.getLogger(__name__)

TOLERANCE = 0.02  # seconds that a beat may be late before the thread starts sampling
SAMPLE_INTERVAL = 0.01  # seconds between samples during a block
SIGNAL_INTERVAL = 0.1  # seconds; a signal that arrives just before a system call does not interrupt it, so repeat it
MAX_PAUSE = 2 * IDLE_INTERVAL  # seconds between checks while there are no beats
LONG_BLOCK = 0.25  # seconds; during a longer block, heartbeats are sent to the broker at this interval
MAX_BLOCK = 300.0  # seconds; after that the process counts as hung, and other workers get its messages
BUSY_CPU_SHARE = 0.1  # above this the loop's thread was computing, not suspended; low, to allow for CPU quotas
STOP_TIMEOUT = 1.0
STALLED_AFTER = 10.0  # seconds without a check
MIN_OWN_TIME = 0.02  # seconds that a task must have kept the loop, without the time that the process had no core
NO_TASK = "(no task)"  # the worker's own code, or a greenlet spawned by the app or a task


@record
class BlockPolicy:
    """How the worker reacts to a blocked loop."""

    block_after: float  # seconds before a block is logged
    # Returns whether the shutdown timeout has passed for the blocking task (None: for all), which is then interrupted.
    expire: Callable[[Request | None], bool]
    keep_alive: Callable[[], None]  # called in the native thread a few times per second during a block
    # If C code computes with the GIL held for more than ``held_limit`` seconds, ``on_held`` is called afterwards in a
    # greenlet, with the duration. C code that sleeps with the GIL cannot be distinguished from a suspended process.
    held_limit: float
    on_held: Callable[[float], None]
    # Called in the native thread for every sample during a block, with the loop's thread, the current time, and the
    # time at which the beat was due (both monotonic).
    on_sample: Callable[[int, float, float], None] = lambda thread, now, due: None
    advice: Callable[[str], str] = lambda task: ""  # returns a sentence to append to the warning about a task


@record
class BlockRecord:
    """A period in which one task, or other code, blocked the loop.

    ``id`` is the task's id, or empty if ``task`` is NO_TASK. ``location`` is the line in the task's body, plus the
    project's innermost line and the innermost of all, if those differ.
    """

    task: str
    id: str
    location: str
    at: datetime
    seconds: float


class Sample(NamedTuple):
    """The code that has the loop. ``task`` is empty if the loop itself is running or waiting. Times are monotonic."""

    task: str = ""
    id: str = ""
    line: str = ""  # the project's innermost
    location: str = ""
    expired: bool = False  # its shutdown timeout has passed; only checked in a long block
    started_at: float = 0.0
    limit_at: float = NEVER  # when its next limit is due
    resumed_at: float = 0.0  # see OngoingBlock
    resumed_cpu: float = 0.0


@dataclass(slots=True)
class OngoingBlock:
    """A block in progress. ``began`` and ``seen`` (the last sample) are monotonic."""

    task: str
    id: str
    began: float
    seen: float
    resumed_at: float = 0.0  # when the task got the loop, if its stopwatch tells
    resumed_cpu: float = 0.0  # the loop's CPU time then, or else at the first sample
    computed: float = 0.0  # since then
    logged: bool = False
    times: dict[str, dict[str, float]] = field(default_factory=dict)  # seconds by the project's line, and by location

    def add(self, sample: Sample, seconds: float) -> None:
        """Count the time since the previous sample. A call that holds the GIL gets only one, however long it takes."""
        times = self.times.setdefault(sample.line, {})
        times[sample.location] = times.get(sample.location, 0.0) + seconds

    @property
    def location(self) -> str:
        """Where the task spent most time. The last sample may only have caught the log line about its success."""
        times = max(self.times.values(), key=lambda times: sum(times.values()))
        return max(times, key=times.__getitem__)

    @property
    def description(self) -> str:
        """The task's name and id, for log lines."""
        return describe_task(self.task, self.id)


class BlockWatch:
    """Watches for blocks, and records the longest of each task in ``longest``.

    ``own_times`` adds up each task's blocks, without the time in which the process had to wait for a core.
    ``count`` is the number of blocks of at least ``block_after``, and ``seconds`` the total duration of all blocks. The
    native thread writes these four, ``_unlogged`` and ``_held``. The caller of ``stop`` writes ``_stopping``.
    """

    def __init__(self, backend: Backend, lag: Lag, clock: Clock, policy: BlockPolicy) -> None:
        self.longest: dict[str, BlockRecord] = {}
        self.own_times: defaultdict[str, RunTimes] = defaultdict(RunTimes)
        self.count, self.seconds = 0, 0.0
        self._policy = policy
        self._backend = backend
        self._lag = lag
        self._clock = clock
        self._unlogged: deque[BlockRecord] = deque(maxlen=100)  # logged by ``log_finished``
        self._ongoing: OngoingBlock | None = None
        self._free_at = 0.0  # when the last block was seen to end; this and the next two are monotonic
        self._signal_at = self._keep_alive_at = 0.0
        self._held: deque[float] = deque(maxlen=1)  # for how long C code held the GIL
        self._loop_directory = ""  # of its thread, in /proc
        self._core_waits: deque[tuple[float, float]] = deque(maxlen=4)  # of both threads, and when they were read
        self._poll = backend.original("select", "poll")
        self._wakeup = backend.original("_thread", "allocate_lock")()  # released to wake the native thread
        self._wakeup.acquire()
        self._wake_at = 0.0  # monotonic; when the native thread should wake up
        self._gil_watch = GilWatch(policy.block_after)
        self._stopping = False
        self._running = False

    def start(self) -> None:
        """Start watching the loop of the calling thread. Idempotent."""
        if not self._running:
            loop_thread = self._backend.original("_thread", "get_ident")()
            native_id = self._backend.original("_thread", "get_native_id")()
            self._loop_directory = f"self/task/{native_id}"
            try:
                self._gil_watch.start(native_id)
            except OSError as exc:
                logger.warning("Cannot create a timer, so C code that holds the GIL will not be reported: %s", exc)
            self._running, self._stopping = True, False
            self._backend.original("_thread", "start_new_thread")(self._serve, (loop_thread,))

    def wake(self) -> None:
        """Wake the native thread. Call this in the loop's thread when an idle worker gets work."""
        self._wake_at = time.monotonic()
        self._gil_watch.expect(self._wake_at)  # done here, because the native thread may not get the GIL again
        if self._wakeup.locked():
            self._wakeup.release()

    def stop(self) -> None:
        """Stop the native thread and wait for it. Call this in the loop's thread. Idempotent."""
        self._stopping = True
        self.wake()
        deadline = time.monotonic() + STOP_TIMEOUT
        while self._running and time.monotonic() < deadline:
            time.sleep(SAMPLE_INTERVAL)  # poll, because a native thread cannot wake a greenlet
        self._gil_watch.stop()

    @property
    def responsive(self) -> bool:
        """False if the native thread was started but has stalled. Thread-safe."""
        return self._stopping or not self._wake_at or time.monotonic() - self._wake_at < STALLED_AFTER

    def log_finished(self) -> None:
        """Log long blocks that have ended. Call this in a greenlet: the native thread must not take logging's locks."""
        while self._unlogged:
            block = self._unlogged.popleft()
            advice = blocking_hint(block.location) + self._policy.advice(block.task)
            logger.warning(
                "Event loop was blocked for %.1f s while %s was at %s: %s",
                block.seconds,
                describe_task(block.task, block.id),
                block.location,
                IMPORT_ADVICE if IMPORTING in block.location else f"it is CPU-bound, or makes a blocking call{advice}",
            )
        if self._held:
            self._policy.on_held(self._held.popleft())

    # --- in the native thread -----------------------------------------------------------------------------------

    def _serve(self, loop_thread: int) -> None:
        run_with_restart_native(self._backend, "watchdog", lambda: self._watch(loop_thread))
        self._running = False

    def _watch(self, loop_thread: int) -> None:
        try:
            cpu_clock = time.pthread_getcpuclockid(loop_thread)
            used = 0.0  # CPU seconds that the loop's thread had used before the pause
            due = self._lag.due
            self._wake_at = time.monotonic()
            while not self._stopping:
                now = time.monotonic()
                held = now - self._wake_at
                if held > self._policy.held_limit and time.clock_gettime(cpu_clock) - used > BUSY_CPU_SHARE * held:
                    self._held.append(held)
                due, before = self._lag.due, due
                late = now - due
                if late < TOLERANCE or due != before:  # the loop has run, though it may be late again
                    self._end_block(now)
                if late < TOLERANCE:
                    pause = min(TOLERANCE - late, MAX_PAUSE)
                else:
                    self._sample(loop_thread, now, time.clock_gettime(cpu_clock), long=late > LONG_BLOCK)
                    if LONG_BLOCK < late < MAX_BLOCK and now >= self._keep_alive_at:
                        self._keep_alive_at = now + LONG_BLOCK
                        self._policy.keep_alive()
                    self._policy.on_sample(loop_thread, now, due)
                    pause = SAMPLE_INTERVAL
                self._wake_at = now + pause
                self._gil_watch.expect(self._wake_at)
                used = time.clock_gettime(cpu_clock)
                self._wakeup.acquire(timeout=pause)
        finally:
            self._gil_watch.expect(time.monotonic() + RESTART_DELAY)  # the wait before a restart is not a held GIL

    def _sample(self, loop_thread: int, now: float, cpu: float, *, long: bool) -> None:
        found = self._inspect_stack(thread_stack(loop_thread), long=long)
        task, id, location = found.task, found.id, found.location
        # A signal makes system calls fail with EINTR, so none is sent before a deadline. Once the shutdown timeout has
        # passed, one is sent for every sample, because each of many CPU-bound tasks needs its own.
        if found.expired or now >= max(self._signal_at, found.limit_at):
            self._signal_at = now + SIGNAL_INTERVAL
            signal.pthread_kill(loop_thread, SIGNAL)
        ongoing = self._ongoing
        if ongoing is not None and (ongoing.task, ongoing.id, ongoing.resumed_at) == (task, id, found.resumed_at):
            ongoing.computed = cpu - ongoing.resumed_cpu
            ongoing.add(found, now - ongoing.seen)
            ongoing.seen = now
            self._log_ongoing(ongoing, location)
            return
        since = max(self._lag.due, self._free_at) if ongoing is None else ongoing.seen
        if ongoing is not None:
            self._end_block(now)
        self._free_at = now
        if task:
            # A task that got the loop after the last beat has blocked it since then.
            got_at = min(now, found.resumed_at or found.started_at)
            began = got_at if got_at > since - BEAT_INTERVAL else since
            resumed_cpu = found.resumed_cpu or cpu
            self._ongoing = OngoingBlock(task, id, began, now, found.resumed_at, resumed_cpu, cpu - resumed_cpu)
            self._ongoing.add(found, now - began)

    def _inspect_stack(self, stack: Sequence[FrameType], *, long: bool) -> Sample:
        body = find_request(stack)
        if body is not None:
            request, executor = body
            limits, stopwatch = request.limits, request.stopwatch
            return Sample(
                request.task.name,
                request.id,
                *locate_block(stack[: executor + 1], _function_names(request.task)),
                expired=long and self._policy.expire(request),
                started_at=request.started_at,
                limit_at=NEVER if limits is None else limits.due_at,
                resumed_at=0.0 if stopwatch is None else stopwatch.resumed_at,
                resumed_cpu=0.0 if stopwatch is None else stopwatch.resumed_cpu,
            )
        if not stack or str(stack[0].f_globals.get("__name__")).partition(".")[0] == self._backend.name:
            return Sample()
        line = format_frame(next(filter(is_project_frame, stack), stack[0]))
        location = ", in ".join(dict.fromkeys([line, format_frame(stack[0])]))
        return Sample(NO_TASK, "", line, location, expired=long and self._policy.expire(None))

    def _log_ongoing(self, ongoing: OngoingBlock, location: str) -> None:
        """Log a long block while it is in progress, since it may never end. ``location`` is where it is now."""
        seconds = ongoing.seen - ongoing.began
        if seconds >= self._policy.block_after and not ongoing.logged:
            ongoing.logged = True
            log_without_locks(
                self._poll,
                logger,
                logging.WARNING,
                "Event loop blocked for %.1f s: %s is at %s",
                seconds,
                ongoing.description,
                location,
                extra={"task_name": ongoing.task, "task_id": ongoing.id},
            )

    def _end_block(self, now: float) -> None:
        """Record the end of the current block: the loop, or another task, is running again."""
        self._free_at = now
        # While this thread has no core, it may hold the GIL, or miss the end of a block. So its wait counts too.
        core_wait = cpu_wait(self._loop_directory) + cpu_wait()
        self._core_waits.append((core_wait, time.monotonic()))
        ongoing, self._ongoing = self._ongoing, None
        if ongoing is None:
            return
        seconds = (ongoing.seen + now) / 2 - ongoing.began  # it ended between two samples
        earlier = max((wait for wait, at in self._core_waits if at <= ongoing.began), default=self._core_waits[0][0])
        without_core = core_wait - earlier
        if max(ongoing.computed, ongoing.seen - ongoing.began - without_core) < MIN_OWN_TIME:
            return
        self.seconds += seconds
        self.own_times[ongoing.task].add(max(ongoing.computed, seconds - without_core), waited=0.0)
        self.count += seconds >= self._policy.block_after
        before = self.longest.get(ongoing.task)
        if before is not None and seconds <= before.seconds:
            return
        at = self._clock.utcnow() - timedelta(seconds=now - ongoing.began)
        block = BlockRecord(ongoing.task, ongoing.id, ongoing.location, at, seconds)
        self.longest[ongoing.task] = block
        if seconds >= max(self._policy.block_after, 2 * before.seconds if before is not None else 0.0):
            self._unlogged.append(block)


def _function_names(task: Any) -> list[str]:
    """Return what a task's function may be called. A local one may be a decorator's that has not kept the name."""
    function = getattr(task, "celery", task).run
    scope, _, name = getattr(function, "__qualname__", "").rpartition(".")
    return [task.name.rpartition(".")[2], name] if "<locals>" in scope else [name]


# --- C code that holds the GIL ---------------------------------------------------------------------------------------

HELD_SIGNAL = signal.SIGRTMAX - 1  # rarely used by other code
# From Linux's <time.h> and <signal.h>.
SIGEV_THREAD_ID = 4
TIMER_ABSTIME = 1


class SignalEvent(ctypes.Structure):
    """Linux's ``struct sigevent``: which thread gets which signal."""

    _fields_ = (
        ("value", ctypes.c_void_p),
        ("signal", ctypes.c_int),
        ("notify", ctypes.c_int),
        ("thread", ctypes.c_int),
        ("unused", ctypes.c_char * 64),  # more padding than the struct needs
    )


class TimerSetting(ctypes.Structure):
    """``struct itimerspec``: when a timer expires, and its repeat interval (0: no repeat)."""

    _fields_ = (
        ("interval_seconds", ctypes.c_long),
        ("interval_nanoseconds", ctypes.c_long),
        ("seconds", ctypes.c_long),
        ("nanoseconds", ctypes.c_long),
    )


class GilWatch:
    """Reports C code that holds the GIL for long. No Python thread can run then, not even the watchdog.

    So a kernel timer signals the loop's thread unless it is postponed in time, and faulthandler's C signal handler
    writes that thread's stack to standard error. A stack can be read safely only by its own thread.
    ``faulthandler.dump_traceback_later`` reads all stacks from outside, and crashes the process if they change
    meanwhile, as they do when a process resumes after SIGSTOP.

    A thread that is about to release the GIL calls ``expect``, which does nothing while there is no timer. This uses
    ``ctypes`` because Python's only such timer, ``signal.setitimer``, is shared with other code.
    """

    def __init__(self, report_after: float) -> None:
        """Write the stack of the loop's thread once the GIL has been held for ``report_after`` seconds."""
        self._report_after = report_after
        self._libc: Any = None
        self._timer: ctypes.c_void_p | None = None

    def start(self, thread: int) -> None:
        """Create the timer for the loop's thread, given by its native id. Raise OSError on failure."""
        # Never unregistered: without a handler, a signal that is still pending would kill the process.
        faulthandler.register(HELD_SIGNAL, file=STANDARD_ERROR, all_threads=False)
        self._libc = _load_libc()
        event = SignalEvent(signal=HELD_SIGNAL, notify=SIGEV_THREAD_ID, thread=thread)
        timer = ctypes.c_void_p()
        _check(self._libc.timer_create(time.CLOCK_MONOTONIC, ctypes.byref(event), ctypes.byref(timer)))
        self._timer = timer

    def expect(self, back_at: float) -> None:
        """Postpone the timer: the watchdog thread will run at ``back_at`` (monotonic) unless the GIL is held."""
        if self._timer is not None:
            seconds, fraction = divmod(back_at + self._report_after, 1.0)
            setting = TimerSetting(seconds=int(seconds), nanoseconds=int(fraction * 1e9))
            _check(self._libc.timer_settime(self._timer, TIMER_ABSTIME, ctypes.byref(setting), None))

    def stop(self) -> None:
        """Delete the timer, if there is one."""
        timer, self._timer = self._timer, None
        if timer is not None:
            _check(self._libc.timer_delete(timer))


def _load_libc() -> ctypes.PyDLL:
    """Return the C library that has the timer functions. Before glibc 2.34 they were in librt."""
    libc = ctypes.PyDLL(None, use_errno=True)  # PyDLL: these calls never block, so they may keep the GIL
    return libc if hasattr(libc, "timer_create") else ctypes.PyDLL("librt.so.1", use_errno=True)


def _check(returned: int) -> None:
    """Raise OSError if a C function has failed."""
    if returned:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
