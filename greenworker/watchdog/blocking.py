"""Finds the task that blocks the green loop, logs it, and does what has to go on in the meantime.

A native thread looks at the stack of the loop's thread whenever a beat (``load.py``) is overdue, so tasks that do not
block cost nothing. Times are exact to about one beat, and shorter blocks may not be seen at all. During a block the
thread logs which task it is, has the task's time limits raised (``preemption.py``), and sends the broker signs of life.
C code that holds the interpreter keeps that thread from looking, too, and is named by the kernel's help.

Road not taken: ``greenlet.settrace`` gives exact times, but costs 0.25 us per switch, which is a hundredth of an empty
task, and does not tell the line.

The rules this file keeps: as in the guardian, nothing in the native thread takes a lock that a green thread may hold,
or waits in a patched function. And it keeps no reference to a task's objects from one look to the next, since they must
not be finalized in this thread.
"""

from __future__ import annotations

import ctypes
import faulthandler
import logging
import os
import signal
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from types import FrameType
from typing import Any

from greenworker.base.clock import Clock
from greenworker.base.records import record
from greenworker.base.threads import RESTART_DELAY
from greenworker.execution.interruption import NEVER
from greenworker.execution.request import Request
from greenworker.green.base import Library
from greenworker.green.stacks import (
    STANDARD_ERROR,
    describe,
    describe_task,
    keep_running_natively,
    log_without_locks,
    place_of,
    remedy,
    stack_of,
)
from greenworker.watchdog.lag import BEAT_INTERVAL, IDLE_INTERVAL, Lag
from greenworker.watchdog.preemption import SIGNAL, body_on

logger = logging.getLogger(__name__)

TOLERANCE = 0.02  # seconds that a beat may be late before the thread looks why
LOOK_INTERVAL = 0.01  # seconds between two looks during a block
SIGNAL_INTERVAL = 0.1  # seconds; signals are repeated, for one that comes just before a system call does not end that
LONGEST_PAUSE = 2 * IDLE_INTERVAL  # seconds between two looks while there are no beats
LONG = 0.25  # seconds; during a longer block the broker gets a sign of life at this interval
LONGEST_BLOCK = 300.0  # seconds; after that the process counts as hanging, and other workers get its messages
COMPUTING = 0.1  # share of the CPU that the loop's thread has used at least if it was not stopped; some get no more
STOP_TIMEOUT = 1.0
ASLEEP_AFTER = 10.0  # seconds without a look
NO_TASK = "(no task)"  # the worker's own code, or a greenlet that the app or a task has started


@record
class BlockPolicy:
    """What is done about blocks."""

    block_after: float  # seconds until a block is logged
    # Whether a shutdown waits no longer for the task that blocks (None: for any task), which is then interrupted.
    expire: Callable[[Request | None], bool]
    keep_alive: Callable[[], None]  # called a few times a second during a block, in the native thread
    # If C code computes for more than ``held_limit`` seconds and holds the GIL, ``on_held`` is called afterwards, in a
    # greenlet, with the number of seconds. C code that sleeps with the GIL is not told from a process that was stopped.
    held_limit: float
    on_held: Callable[[float], None]
    # Called at every look during a block, in the native thread, with the loop's thread, the time, and the time at which
    # the loop should have turned (both monotonic).
    on_look: Callable[[int, float, float], None] = lambda thread, now, due: None


@record
class Block:
    """A time in which one task, or other code, kept everything else from running.

    ``id`` is the task's; empty if ``task`` is NO_TASK. ``place``: the line of the task's body, and the innermost line
    if that is another one.
    """

    task: str
    id: str
    place: str
    at: datetime
    seconds: float


@dataclass(slots=True)
class Sighting:
    """A block that still goes on. ``began`` and ``seen`` (last) are monotonic. ``named``: it was logged."""

    task: str
    id: str
    place: str
    began: float
    seen: float
    named: bool = False

    @property
    def who(self) -> str:
        """The task's name and id, for log lines."""
        return describe_task(self.task, self.id)


class BlockWatch:
    """Remembers the longest block of each task. ``count``: how many lasted for ``block_after`` or longer. ``seconds``:
    how long all blocks were together.

    Written by the native thread: these three, ``_untold``, ``_held``. ``_stopping`` by whoever stops it.
    """

    def __init__(self, library: Library, lag: Lag, clock: Clock, policy: BlockPolicy) -> None:
        self.longest: dict[str, Block] = {}
        self.count, self.seconds = 0, 0.0
        self._policy = policy
        self._library = library
        self._lag = lag
        self._clock = clock
        self._untold: deque[Block] = deque(maxlen=100)  # to be logged by ``tell``
        self._sighting: Sighting | None = None
        self._free_at = 0.0  # when the last block was seen to be over; this and the next are monotonic
        self._signal_at = self._keep_alive_at = 0.0
        self._held: deque[float] = deque(maxlen=1)  # for how long C code held the interpreter
        self._poll = library.original("select", "poll")
        self._bell = library.original("_thread", "allocate_lock")()  # released to end the native thread's pause
        self._bell.acquire()
        self._back_at = 0.0  # monotonic; when the native thread's pause should end
        self._interpreter = HeldInterpreter(policy.block_after)
        self._stopping = False
        self._running = False

    def start(self) -> None:
        """Watch the loop of the calling thread. Harmless twice."""
        if not self._running:
            home = self._library.original("_thread", "get_ident")()
            try:
                self._interpreter.start(self._library.original("_thread", "get_native_id")())
            except OSError as exc:
                logger.warning("C code that holds the interpreter will not be named: there is no timer for it: %s", exc)
            self._running, self._stopping = True, False
            self._library.original("_thread", "start_new_thread")(self._serve, (home,))

    def hurry(self) -> None:
        """Called in the loop's thread when an idle worker has work again."""
        self._back_at = time.monotonic()
        self._interpreter.expect(self._back_at)  # here, because the native thread may not get the GIL any more
        if self._bell.locked():
            self._bell.release()

    def stop(self) -> None:
        """End the thread, and wait for that, in the loop's thread. Harmless before ``start``, and twice."""
        self._stopping = True
        self.hurry()
        deadline = time.monotonic() + STOP_TIMEOUT
        while self._running and time.monotonic() < deadline:
            time.sleep(LOOK_INTERVAL)  # polled, because a native thread cannot wake a greenlet
        self._interpreter.stop()

    @property
    def looks(self) -> bool:
        """Whether the native thread is awake, if it has been started. Any thread may ask."""
        return self._stopping or not self._back_at or time.monotonic() - self._back_at < ASLEEP_AFTER

    def tell(self) -> None:
        """Log long blocks that are over. Called in a greenlet, since the native thread must not use logging's locks."""
        while self._untold:
            block = self._untold.popleft()
            logger.warning(
                "Nothing else ran for %.1f s while %s was at %s: it computes, or waits where green threads cannot help"
                "%s",
                *(block.seconds, describe_task(block.task, block.id), block.place, remedy(block.place)),
            )
        if self._held:
            self._policy.on_held(self._held.popleft())

    # --- in the native thread -----------------------------------------------------------------------------------

    def _serve(self, home: int) -> None:
        keep_running_natively(self._library, "watchdog", lambda: self._watch(home))
        self._running = False

    def _watch(self, home: int) -> None:
        try:
            cpu_clock = time.pthread_getcpuclockid(home)
            used = 0.0  # seconds of CPU time that the loop's thread had used before the pause
            due = self._lag.due
            self._back_at = time.monotonic()
            while not self._stopping:
                now = time.monotonic()
                held = now - self._back_at
                if held > self._policy.held_limit and time.clock_gettime(cpu_clock) - used > COMPUTING * held:
                    self._held.append(held)
                due, before = self._lag.due, due
                late = now - due
                if late < TOLERANCE or due != before:  # the loop has turned, though it may be late again
                    self._end(now)
                if late < TOLERANCE:
                    pause = min(TOLERANCE - late, LONGEST_PAUSE)
                else:
                    self._look(home, now, long=late > LONG)
                    if LONG < late < LONGEST_BLOCK and now >= self._keep_alive_at:
                        self._keep_alive_at = now + LONG
                        self._policy.keep_alive()
                    self._policy.on_look(home, now, due)
                    pause = LOOK_INTERVAL
                self._back_at = now + pause
                self._interpreter.expect(self._back_at)
                used = time.clock_gettime(cpu_clock)
                self._bell.acquire(timeout=pause)
        finally:
            self._interpreter.expect(time.monotonic() + RESTART_DELAY)  # the GIL is not held while it waits to restart

    def _look(self, home: int, now: float, *, long: bool) -> None:
        task, id, started_at, place, limit_at, expired = self._what_runs(stack_of(home), long=long)
        # A signal makes system calls fail with EINTR, so none is sent before a deadline. At the end of a shutdown one
        # is sent at every look, because each of many CPU-bound tasks needs its own.
        if expired or now >= max(self._signal_at, limit_at):
            self._signal_at = now + SIGNAL_INTERVAL
            signal.pthread_kill(home, SIGNAL)
        sighting = self._sighting
        if sighting is not None and (sighting.task, sighting.id) == (task, id):
            sighting.seen, sighting.place = now, place
            self._name(sighting)
            return
        since = max(self._lag.due, self._free_at) if sighting is None else sighting.seen
        self._end(now)
        if task:
            # A task that started after the last beat has blocked the loop since its start.
            began = started_at if since - BEAT_INTERVAL < started_at < now else since
            self._sighting = Sighting(task, id, place, began, now)

    def _what_runs(self, stack: Sequence[FrameType], *, long: bool) -> tuple[str, str, float, str, float, bool]:
        """Name and id of the task on ``stack``, when it started, where it is, when its next limit is due (monotonic),
        and, in a ``long`` block, whether its shutdown timeout has passed.

        The name is empty if the loop itself runs or waits.
        """
        body = body_on(stack)
        if body is not None:
            request, executor = body
            limits = request.limits
            limit_at = NEVER if limits is None else limits.due_at
            place, expired = place_of(stack[: executor + 1]), long and self._policy.expire(request)
            return request.task.name, request.id, request.started_at, place, limit_at, expired
        if not stack or str(stack[0].f_globals.get("__name__")).partition(".")[0] == self._library.name:
            return "", "", 0.0, "", NEVER, False
        return NO_TASK, "", 0.0, describe(stack[0]), NEVER, long and self._policy.expire(None)

    def _name(self, sighting: Sighting) -> None:
        """Log a long block while it goes on, for it may never end."""
        seconds = sighting.seen - sighting.began
        if seconds >= self._policy.block_after and not sighting.named:
            sighting.named = True
            log_without_locks(
                *(self._poll, logger, logging.WARNING, "Nothing else has run for %.1f s: %s is at %s"),
                *(seconds, sighting.who, sighting.place),
                extra={"task_name": sighting.task, "task_id": sighting.id},
            )

    def _end(self, now: float) -> None:
        """The loop, or another task, runs again, so the block is over."""
        self._free_at = now
        sighting, self._sighting = self._sighting, None
        if sighting is None:
            return
        seconds = (sighting.seen + now) / 2 - sighting.began  # it ended between two looks
        self.seconds += seconds
        self.count += seconds >= self._policy.block_after
        before = self.longest.get(sighting.task)
        if before is not None and seconds <= before.seconds:
            return
        at = self._clock.utcnow() - timedelta(seconds=now - sighting.began)
        block = Block(sighting.task, sighting.id, sighting.place, at, seconds)
        self.longest[sighting.task] = block
        if seconds >= max(self._policy.block_after, 2 * before.seconds if before is not None else 0.0):
            self._untold.append(block)


# --- C code that holds the interpreter -------------------------------------------------------------------------------

HELD_SIGNAL = signal.SIGRTMAX - 1  # hardly used by anybody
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
        ("unused", ctypes.c_char * 64),  # more than there is
    )


class TimerSetting(ctypes.Structure):
    """``struct itimerspec``: when a timer runs out, and at which interval from then on (0: never again)."""

    _fields_ = (
        ("interval_seconds", ctypes.c_long),
        ("interval_nanoseconds", ctypes.c_long),
        ("seconds", ctypes.c_long),
        ("nanoseconds", ctypes.c_long),
    )


class HeldInterpreter:
    """Names C code that holds the GIL for long. No Python thread can run then, not even the one that watches the loop.

    So the kernel has to tell: a timer of its own sends the loop's thread a signal, unless it is put off in time, and
    faulthandler writes that thread's stack to standard error, in C, from within the signal's handler. Only a thread
    itself can read its stack safely: ``faulthandler.dump_traceback_later`` reads them all from outside, and crashes the
    process if they change meanwhile, which they do when a process goes on that was stopped (SIGSTOP).

    Whoever is about to let go of the GIL calls ``expect``, which does nothing while there is no timer. Python has no
    function for such a timer that others do not use too (``signal.setitimer``), hence ``ctypes``.
    """

    def __init__(self, name_after: float) -> None:
        """The stack of the loop's thread is written once the GIL has been held for ``name_after`` seconds."""
        self._name_after = name_after
        self._library: Any = None
        self._timer: ctypes.c_void_p | None = None

    def start(self, thread: int) -> None:
        """Make the timer. ``thread``: the kernel's id of the loop's thread. Raises OSError if there can be none."""
        # Never unregistered: without a handler, a signal that is still on its way would end the process.
        faulthandler.register(HELD_SIGNAL, file=STANDARD_ERROR, all_threads=False)
        self._library = _library_with_timers()
        event = SignalEvent(signal=HELD_SIGNAL, notify=SIGEV_THREAD_ID, thread=thread)
        timer = ctypes.c_void_p()
        _check(self._library.timer_create(time.CLOCK_MONOTONIC, ctypes.byref(event), ctypes.byref(timer)))
        self._timer = timer

    def expect(self, back_at: float) -> None:
        """The watching thread will run at ``back_at`` (monotonic) unless the GIL is held."""
        if self._timer is not None:
            seconds, fraction = divmod(back_at + self._name_after, 1.0)
            setting = TimerSetting(seconds=int(seconds), nanoseconds=int(fraction * 1e9))
            _check(self._library.timer_settime(self._timer, TIMER_ABSTIME, ctypes.byref(setting), None))

    def stop(self) -> None:
        """Delete the timer. Harmless before ``start``, and twice."""
        timer, self._timer = self._timer, None
        if timer is not None:
            _check(self._library.timer_delete(timer))


def _library_with_timers() -> ctypes.PyDLL:
    """The C library; before glibc 2.34 its timers were in a file of their own."""
    library = ctypes.PyDLL(None, use_errno=True)  # PyDLL: these calls never wait, so they may keep the GIL
    return library if hasattr(library, "timer_create") else ctypes.PyDLL("librt.so.1", use_errno=True)


def _check(returned: int) -> None:
    """Raise what a C function reports."""
    if returned:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
