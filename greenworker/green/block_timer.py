"""Measures how long code runs without letting other tasks run, whether it is in Python or in C.

The watchdog's samples are not enough for this: it cannot run while C code holds the GIL, and misses short blocks.

Rule: only a task's own time counts. Waiting for a CPU on a busy machine, garbage collection and imports do not.
"""

from __future__ import annotations

import gc
import posix
import resource
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from time import monotonic, thread_time
from typing import Any

from greenlet import getcurrent

from greenworker.green.base import Backend
from greenworker.green.switches import switches

MIN_BLOCK = 0.03  # seconds; shorter ones do not count
SATURATED = 0.8  # the event loop counts as saturated if ``busy_time`` grows by this share of the time
RECENT_BLOCKS = 100
THREADS_INTERVAL = 0.25  # seconds between two readings of how long the other threads have waited for a CPU
THREADS_TIMEOUT = 60.0  # seconds after the last wait inside C, when those readings stop
MAX_THREADS = 32

OnBlock = Callable[[object, float], None]


def block_timer(
    backend: Backend, owner: ContextVar[Any], on_block: OnBlock, on_wait: OnBlock | None = None
) -> BlockTimer:
    """Return a timer that calls ``on_block`` with the blocking code's value of ``owner``, and the seconds.

    It calls ``on_wait`` instead if the code has mostly waited inside C, rather than computed or read from a disk.
    """
    if backend.green:
        return HubBlockTimer(backend, owner, on_block, on_wait or on_block)
    return BlockTimer(backend, owner, on_block)


class BlockTimer:
    """The timer for native threads, which block each other only by computing with the GIL. It counts CPU time."""

    needs_reset = True  # whether ``reset`` must be called at the start of each task
    # If set, a green timer calls it about every MIN_BLOCK for the code that is running, with the CPU time since then.
    on_sample: OnBlock | None = None
    # If set, it is called at every switch and lap, with the owner of the code that has run since the last one.
    on_lap: Callable[[object], None] | None = None

    def __init__(self, backend: Backend, owner: ContextVar[Any], on_block: OnBlock) -> None:
        self._backend = backend
        self._owner = owner
        self._on_block = on_block
        self._local = threading.local()

    def start(self) -> None:
        """Start measuring."""

    def stop(self) -> None:
        """Stop measuring. Idempotent."""

    def reset(self) -> None:
        """Forget the calling thread's time so far."""
        self._local.since = thread_time()

    def lap(self) -> None:
        """Report the caller's time so far, if it is a block."""
        self._local.last = seconds = thread_time() - getattr(self._local, "since", thread_time())
        if seconds > MIN_BLOCK:
            self._on_block(self._owner.get(None), seconds)
        if self.on_lap is not None:
            self.on_lap(self._owner.get(None))

    def blocked_since(self, since: float) -> float:
        """Return for how long the caller's task, which started at ``since``, could not have waited concurrently."""
        return float(self._local.last)


class HubBlockTimer(BlockTimer):
    """The timer for the greenlets of the thread that starts it. It costs about 1 us per switch."""

    needs_reset = False

    def __init__(self, backend: Backend, owner: ContextVar[Any], on_block: OnBlock, on_wait: OnBlock) -> None:
        super().__init__(backend, owner, on_block)
        self._on_wait = on_wait
        self._usage = resource.getrusage(resource.RUSAGE_SELF)  # of all threads: a library may compute in its own
        self._recent: deque[tuple[float, float]] = deque(maxlen=RECENT_BLOCKS)  # end and duration of each block
        self._get_ident = backend.original("_thread", "get_ident")
        self._thread = None
        self._since = 0.0  # monotonic time of the last switch
        self._collecting_since = 0.0  # CPU time at the start of a collection
        self._check_at = float("inf")  # reading the CPU wait takes 10 us, so it is only done every MIN_BLOCK
        self._cpu_wait = self._sampled_cpu = 0.0
        self._other_threads = OtherThreads()

    def start(self) -> None:
        self._thread, self._cpu_wait = self._get_ident(), cpu_wait()
        self._since = self._check_at = monotonic()
        self._sampled_cpu = thread_time()
        switches.add(self._on_switch, first=True)
        gc.callbacks.append(self._on_collection)
        sys.meta_path.insert(0, self)

    def stop(self) -> None:
        if self._thread is not None:
            self._thread, self._check_at = None, float("inf")
            switches.remove(self._on_switch)
            gc.callbacks.remove(self._on_collection)
            sys.meta_path[:] = [finder for finder in sys.meta_path if finder is not self]

    def reset(self) -> None:
        self._since = monotonic()

    def lap(self) -> None:
        now = monotonic()
        if now > self._check_at:
            self._check(getcurrent(), now)
        self._since = now
        if self.on_lap is not None:
            self.on_lap(self._owner.get(None))

    def blocked_since(self, since: float) -> float:
        return sum(min(seconds, end - since) for end, seconds in self._recent if end > since)

    def find_spec(self, *args: Any) -> None:
        """Act as an import hook that finds nothing. It splits an import into its modules, each too short to count."""
        if self.is_own_thread():
            self.lap()

    def is_own_thread(self) -> bool:
        return bool(self._get_ident() == self._thread)

    def _on_collection(self, phase: str, info: dict[str, int]) -> None:
        """Leave out a collection's CPU time. What it waits for a CPU is subtracted with all other such waits."""
        if phase == "start":
            self._collecting_since = thread_time()
        else:
            self._since += thread_time() - self._collecting_since

    def _on_switch(self, origin: Any, target: Any) -> None:
        now = monotonic()
        if now > self._check_at:
            self._check(origin, now)
        self._since = now
        if self.on_lap is not None:
            context = origin.gr_context
            self.on_lap(None if context is None else context.get(self._owner))

    def _check(self, greenlet: Any, now: float) -> None:
        before, self._cpu_wait, self._check_at = self._cpu_wait, cpu_wait(), now + MIN_BLOCK
        old, new = self._usage, resource.getrusage(resource.RUSAGE_SELF)
        seconds, self._usage = now - self._since, new
        if self.on_sample is not None:
            sampled_cpu, self._sampled_cpu = self._sampled_cpu, thread_time()
            if greenlet.gr_context is not None:
                self.on_sample(greenlet.gr_context.get(self._owner), self._sampled_cpu - sampled_cpu)
        if seconds > MIN_BLOCK and greenlet is not self._backend.hub():
            self._recent.append((now, seconds))
            own = seconds - (self._cpu_wait - before)
            if own > MIN_BLOCK and greenlet.gr_context is not None:
                cpu = new.ru_utime + new.ru_stime - old.ru_utime - old.ru_stime
                waits = cpu < own / 2 and new.ru_inblock == old.ru_inblock
                if not waits:
                    self._on_block(greenlet.gr_context.get(self._owner), own)
                elif not self._other_threads.have_waited(own - cpu, now):
                    self._on_wait(greenlet.gr_context.get(self._owner), own)
        self._other_threads.refresh(now)


class OtherThreads:
    """A thread that waits for a CPU may hold the GIL. To the event loop, that looks like a wait inside C.

    Reading costs three system calls for each thread. So it begins with the first such wait, which goes unexplained.
    """

    def __init__(self) -> None:
        self._read_at = self._read_until = 0.0
        self._waits: dict[str, float] = {}

    def have_waited(self, seconds: float, now: float) -> bool:
        """Return whether they have just waited at least that long for a CPU."""
        self._read_until = now + THREADS_TIMEOUT
        before = self._waits
        self._read(now)
        return sum(waited - before.get(thread, waited) for thread, waited in self._waits.items()) >= seconds

    def refresh(self, now: float) -> None:
        if now > self._read_until:
            self._waits.clear()
        elif now > self._read_at + THREADS_INTERVAL:
            self._read(now)

    def _read(self, now: float) -> None:
        self._read_at = now
        with suppress(OSError):  # there is no /proc
            threads = set(posix.listdir("/proc/self/task")[:MAX_THREADS]) - {str(threading.get_native_id())}
            self._waits = {thread: cpu_wait(f"self/task/{thread}") for thread in threads}


def call_uncounted(function: Callable[[], Any]) -> Any:
    """Return ``function()``, and do not count its time as a block."""
    timer = getattr(switches.first, "__self__", None)
    if not isinstance(timer, HubBlockTimer) or not timer.is_own_thread():
        return function()
    timer.lap()
    try:
        return function()
    finally:
        timer.reset()


def busy_time() -> float:
    """Return the seconds for which the calling thread has run or, on a busy machine, has been ready to."""
    return thread_time() + cpu_wait()


class CoreWait:
    """Divides the time that one thread has waited for a CPU among the runs that have lost time."""

    def __init__(self) -> None:
        self._counted = cpu_wait()

    def take(self, at_most: float) -> float:
        """Return the seconds since the last call."""
        before, self._counted = self._counted, cpu_wait()
        return max(0.0, min(at_most, self._counted - before))


def cpu_wait(thread: str = "thread-self") -> float:
    """Return the seconds that a thread has waited for a CPU or for its cgroup's quota, or 0 if the kernel does not say.

    ``thread`` is its directory in /proc.
    """
    try:
        file = posix.open(f"/proc/{thread}/schedstat", posix.O_RDONLY)
        try:
            return int(posix.read(file, 100).split()[1]) / 1e9
        finally:
            posix.close(file)
    except (OSError, IndexError):
        return 0.0
