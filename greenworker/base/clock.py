"""Time: monotonic seconds for deadlines, aware UTC datetimes for what is stored or sent, timers and backoff.

Code takes a Clock as an argument so that tests can pass in a fake one.
"""

from __future__ import annotations

import functools
import random
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Protocol

from greenworker.base.platforms import IS_LINUX

UNIX_TIMES = (1e9, 1e11)  # dates since 2001, in seconds or milliseconds; as a delay, over thirty years
MAX_LOG_INTERVAL = 60.0  # seconds between log lines about an ongoing failure


class Clock(Protocol):
    """A source of time."""

    def monotonic(self) -> float:
        """Return seconds on a clock that never jumps. Values are comparable only within one boot: see ``boot_id``."""

    def utcnow(self) -> datetime:
        """Return the wall-clock time as an aware UTC datetime."""


class SystemClock:
    """The system's real clocks."""

    monotonic = staticmethod(time.monotonic)  # not wrapped in a method, because it is called four times per task

    def utcnow(self) -> datetime:
        return datetime.now(UTC)


@functools.cache
def boot_id() -> str:
    """Return the id of the machine's current boot, or an empty string if the kernel does not provide one."""
    if not IS_LINUX:
        return ""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def to_utc(moment: datetime) -> datetime:
    """Convert ``moment`` to UTC. As in Celery, a naive datetime is taken as UTC, whatever the local time zone."""
    return moment.replace(tzinfo=UTC) if moment.tzinfo is None else moment.astimezone(UTC)


def to_datetime(when: datetime | float | str | None, now: datetime) -> datetime | None:
    """Convert ``when`` to an aware UTC datetime. A number is seconds after ``now``, a string is ISO 8601.

    Return None for None. Raise ValueError for an invalid date string, an out-of-range number or any other type.
    """
    if when is None:
        return None
    if isinstance(when, str):
        try:
            when = datetime.fromisoformat(when)
        except ValueError:
            raise ValueError(f"expected an ISO 8601 date and time, got {when!r}") from None
    if isinstance(when, datetime):
        try:
            return to_utc(when)
        except OverflowError:
            raise ValueError(f"expected a date that is within range in UTC, got {when}") from None
    if type(when) in (int, float) and UNIX_TIMES[0] <= when < UNIX_TIMES[1]:
        raise ValueError(
            f"expected seconds from now, got {when!r}, which looks like a Unix timestamp: pass a datetime instead, "
            f"datetime.fromtimestamp({when!r}, UTC)"
        )
    try:
        return now + timedelta(seconds=when)
    except (OverflowError, ValueError):
        raise ValueError(f"expected seconds from now, got {when!r}: out of range") from None
    except TypeError:
        raise ValueError(f"expected a date or seconds from now, got {when!r}") from None


class TimerEntry(Protocol):
    """A scheduled call."""

    def cancel(self) -> None:
        """Cancel the call. Do nothing if it has already run or been cancelled."""


class Timer(Protocol):
    """Schedules function calls. Implemented by worker/timer."""

    def call_at(self, deadline: float, call: Callable[[], None]) -> TimerEntry:
        """Call ``call`` once, at ``deadline`` (monotonic), in the timer's greenlet. ``call`` must not block."""

    def call_later(self, delay: float, call: Callable[[], None]) -> TimerEntry:
        """Like ``call_at``, but ``delay`` seconds from now."""


class Ticker:
    """Calls ``call`` every ``interval`` seconds, starting after one interval. ``call`` must not block."""

    def __init__(self, timer: Timer, interval: float, call: Callable[[], None]) -> None:
        self._timer, self._interval, self._call = timer, interval, call
        self._stopped = False
        self._entry = timer.call_later(interval, self._tick)

    def stop(self) -> None:
        """Stop ticking, without waiting for a call in progress. Idempotent."""
        self._stopped = True
        self._entry.cancel()

    def _tick(self) -> None:
        if not self._stopped:
            self._entry = self._timer.call_later(self._interval, self._tick)  # first, because the call may raise
            self._call()


class LogThrottle:
    """Throttles logging of an ongoing failure: at once, then at doubling intervals of up to MAX_LOG_INTERVAL.

    The log shows that the failure persists, but does not fill up overnight.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._started_at = self._due_at = clock.monotonic()

    def is_due(self) -> bool:
        """Return True if the failure should be logged now, and if so start the next interval."""
        now = self._clock.monotonic()
        if now < self._due_at:
            return False
        self._due_at = now + min(now - self._started_at, MAX_LOG_INTERVAL)
        return True


def backoff(min_delay: float, max_delay: float) -> Iterator[float]:
    """Yield retry delays in seconds forever, doubling each time up to ``max_delay``.

    Jitter shortens each delay by up to half, so that the clients of a failed server do not all reconnect at once.
    """
    delay = min_delay
    while True:
        yield delay * random.uniform(0.5, 1.0)
        delay = min(delay * 2, max_delay)
