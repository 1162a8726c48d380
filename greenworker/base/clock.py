"""Time: monotonic seconds for deadlines, aware UTC datetimes for what is stored or sent, timers, and backoff.

Code takes a Clock as an argument, so that tests can pass one that they move by hand.
"""

from __future__ import annotations

import functools
import random
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Protocol

UNIX_TIMES = (1e9, 1e11)  # from 2001 on, in seconds or milliseconds; as seconds from now, thirty years and more
LONGEST_SILENCE = 60.0  # seconds between two times that a fault is logged while it goes on


class Clock(Protocol):
    """Where the time comes from."""

    def monotonic(self) -> float:
        """Seconds on a clock that never jumps. Only times of the same boot can be compared: see ``boot_id``."""

    def utcnow(self) -> datetime:
        """The wall-clock time as an aware UTC datetime."""


class SystemClock:
    """The machine's clocks."""

    monotonic = staticmethod(time.monotonic)  # not wrapped in a method of ours: it is called four times per task

    def utcnow(self) -> datetime:
        return datetime.now(UTC)


@functools.cache
def boot_id() -> str:
    """Identifies the current boot of this machine; empty where the kernel does not say."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def aware(moment: datetime) -> datetime:
    """The same moment in UTC. As in Celery, a naive datetime counts as UTC, whatever the machine's time zone."""
    return moment.replace(tzinfo=UTC) if moment.tzinfo is None else moment.astimezone(UTC)


def due(when: datetime | float | str | None, now: datetime) -> datetime | None:
    """``when`` as an aware UTC datetime: a number is seconds after ``now``, text is ISO 8601, None stays None.

    Raises ValueError for text that is no date, for a number beyond the calendar, and for other types.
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
            return aware(when)
        except OverflowError:
            raise ValueError(f"expected a date that the calendar has in UTC, too, got {when}") from None
    if type(when) in (int, float) and UNIX_TIMES[0] <= when < UNIX_TIMES[1]:
        raise ValueError(
            f"expected seconds from now, got {when!r}, which looks like a Unix time: give a date instead, "
            f"datetime.fromtimestamp({when!r}, UTC)"
        )
    try:
        return now + timedelta(seconds=when)
    except (OverflowError, ValueError):
        raise ValueError(f"expected seconds from now, got {when!r}: out of range") from None
    except TypeError:
        raise ValueError(f"expected a date or seconds from now, got {when!r}") from None


class TimerEntry(Protocol):
    """One call that is due later."""

    def cancel(self) -> None:
        """Drop the call. Does nothing if the call was made or cancelled already."""


class Timer(Protocol):
    """Calls functions when they are due. Implemented by worker/timer."""

    def call_at(self, deadline: float, call: Callable[[], None]) -> TimerEntry:
        """Call ``call`` once, at ``deadline`` (monotonic), in the timer's greenlet. ``call`` must not block."""

    def call_later(self, delay: float, call: Callable[[], None]) -> TimerEntry:
        """The same, ``delay`` seconds from now."""


class Ticker:
    """Calls ``call`` every ``interval`` seconds, for the first time after one interval. ``call`` must not block."""

    def __init__(self, timer: Timer, interval: float, call: Callable[[], None]) -> None:
        self._timer, self._interval, self._call = timer, interval, call
        self._stopped = False
        self._entry = timer.call_later(interval, self._tick)

    def stop(self) -> None:
        """Make no more calls; does not wait for one that is running. Harmless twice."""
        self._stopped = True
        self._entry.cancel()

    def _tick(self) -> None:
        if not self._stopped:
            self._entry = self._timer.call_later(self._interval, self._tick)  # before the call, which may raise
            self._call()


class Reminder:
    """Decides when to log a fault that goes on: at once, then at doubling intervals of up to LONGEST_SILENCE seconds.

    So the log shows that the fault goes on, but is not filled by it overnight.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._began = self._due_at = clock.monotonic()

    def is_due(self) -> bool:
        """Whether to log the fault now. If True, the caller must do so: the next time is counted from here."""
        now = self._clock.monotonic()
        if now < self._due_at:
            return False
        self._due_at = now + min(now - self._began, LONGEST_SILENCE)
        return True


def backoff(shortest: float, longest: float) -> Iterator[float]:
    """Yield, without end, the seconds to wait before the next try: doubled each time, up to ``longest``.

    Each wait is shortened at random by up to half, so that clients of a server that failed do not all return at once.
    """
    delay = shortest
    while True:
        yield delay * random.uniform(0.5, 1.0)
        delay = min(delay * 2, longest)
