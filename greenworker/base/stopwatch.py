"""Splits the time of one run into computing, queries, calls and waits. ``green/switch_timer`` reports its switches.

Rules:

* It only observes. Nothing that decides when or where a task runs may read it.
* No second counts twice. A query's time leaves out what the run computes, or waits for the event loop, meanwhile. Of
  calls that overlap, the first to end gets the time that they share.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from time import monotonic
from typing import NamedTuple

from greenworker.base.current import CURRENT

MAX_HOSTS = 10  # for one run
OTHER_HOSTS = "other hosts"
MIN_CORE_WAIT = 0.001  # seconds; asking the kernel takes 10 us
# The seconds of CPU time that timing takes, measured within real tasks, which leave the processor's caches cold
RUN_COST = 50e-6
READING_COST = 4e-6  # with the work around it


class Breakdown(NamedTuple):
    """The seconds that a run has spent on each part. The rest of its time is not measured."""

    cpu: float
    loop: float  # ready to go on, while other tasks had the event loop
    connection: float  # waiting for a connection pool, or connecting to a database
    database: float
    hosts: Mapping[str, float] | None  # in HTTP and SMTP calls; None if it made none
    core: float = 0.0  # waiting for a CPU. Outside the event loop, this can overlap with queries and calls


class Stopwatch:
    """The running totals of one run, which its threads share. It starts in the thread that runs the task."""

    __slots__ = (
        "__weakref__",
        "_blocked",
        "_connection",
        "_cpu_clock",
        "_database",
        "_hosts",
        "_take_core_wait",
        "core",
        "cpu",
        "is_computing",
        "loop",
        "readings",
        "resumed_at",
        "resumed_cpu",
        "suspended_at",
    )

    def __init__(self, cpu_clock: Callable[[], float], take_core_wait: Callable[[float], float]) -> None:
        self._take_core_wait = take_core_wait
        self._cpu_clock = cpu_clock
        # The switch timer writes the public ones. While the run computes, ``cpu`` lacks the clock's value.
        self.is_computing = True
        self.resumed_at = monotonic()
        self.resumed_cpu = cpu_clock()
        self.cpu = -self.resumed_cpu
        self.core = 0.0
        self.loop = 0.0
        self.suspended_at = 0.0
        self.readings = 0  # of the CPU clock, for switches, queries and calls
        self._connection = 0.0
        self._database = 0.0
        self._hosts: dict[str, float] | None = None
        self._blocked = 0.0  # the sum of the three kinds of wait

    def mark(self) -> float:
        """Return the time on a clock that only runs while no part is counting, as ``since`` for the next methods."""
        self.readings += 1
        cpu = self.cpu
        if self.is_computing:
            cpu += self._cpu_clock()
        return monotonic() - cpu - self.core - self.loop - self._blocked

    def add_query(self, since: float) -> None:
        self._database += self._take(since)

    def add_connection_wait(self, since: float) -> None:
        self._connection += self._take(since)

    def add_call(self, since: float, host: str) -> None:
        if self._hosts is None:
            self._hosts = {}
        if host not in self._hosts and len(self._hosts) >= MAX_HOSTS:
            host = OTHER_HOSTS
        self._hosts[host] = self._hosts.get(host, 0.0) + self._take(since)

    def leave_out(self, seconds: float) -> None:
        """Count that time for no query or call."""
        self._blocked += seconds

    def _take(self, since: float) -> float:
        seconds = max(0.0, self.mark() - since)
        self._blocked += seconds
        return seconds

    def stop(self) -> Breakdown:
        """Return the totals. Threads that outlive the run do not change them."""
        if self.is_computing:
            self.is_computing = False
            cpu = self._cpu_clock()
            self.cpu += cpu
            elapsed = monotonic() - self.resumed_at
            computed = cpu - self.resumed_cpu
            lost = elapsed - computed  # the thread was running, as far as we know, but got no CPU time
            if lost > MIN_CORE_WAIT:
                self.core += self._take_core_wait(lost)
        hosts = self._hosts and self._hosts.copy()
        return Breakdown(self.cpu, self.loop, self._connection, self._database, hosts, self.core)

    def cost(self) -> float:
        """Estimate the CPU time that timing the run has taken."""
        return RUN_COST + READING_COST * self.readings


def current_stopwatch() -> Stopwatch | None:
    """Return the stopwatch of the run that the caller works for, if one is being timed."""
    return getattr(CURRENT.get(), "stopwatch", None)


class TimedConnectionWait:
    """Counts a ``with`` block as the current run's wait for a connection."""

    __slots__ = ("_since", "_stopwatch")

    def __enter__(self) -> None:
        self._stopwatch = current_stopwatch()
        if self._stopwatch is not None:
            self._since = self._stopwatch.mark()

    def __exit__(self, *exc_info: object) -> None:
        if self._stopwatch is not None:
            self._stopwatch.add_connection_wait(self._since)
