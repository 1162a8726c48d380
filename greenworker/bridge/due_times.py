"""Converts a Celery project's schedules for greenworker's beat.

Numbers, timedeltas and crontabs become equivalent native schedules. As with all native schedules, "every hour" then
means on the hour, regardless of when beat started. Any other schedule is polled: see ``PolledSchedule``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any

from celery import schedules as celery_schedules
from celery.beat import DEFAULT_MAX_INTERVAL

from greenworker.base import units
from greenworker.schedules import Crontab, Schedule, every

SECOND = timedelta(seconds=1)
MIN_INTERVAL = timedelta(milliseconds=1)
MAX_POLLS = 10_000  # to find a polled schedule's next due time; a week at one poll per minute
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def schedule_of(given: Any, zone: tzinfo) -> Schedule:
    """Convert an entry's schedule. ``zone`` is the project's time zone. Raises ValueError for an invalid schedule."""
    if given is None:
        raise ValueError("expected a schedule, such as crontab(hour=3, minute=0) or a number of seconds; got none")
    if type(given) is celery_schedules.schedule and not given.relative:
        return _interval(given.run_every)
    if type(given) is celery_schedules.crontab and given.nowfun is None:
        return ZonedCrontab(_crontab(given), zone)
    return PolledSchedule(given)


def _interval(run_every: timedelta) -> Schedule:
    if run_every < MIN_INTERVAL:
        raise ValueError(f"expected an interval of a millisecond or more, got {run_every.total_seconds():g} s")
    return FractionalInterval(run_every) if run_every % SECOND else every(run_every)


def _crontab(given: celery_schedules.crontab) -> Crontab:
    fields = (
        _field(given.minute, range(60)),
        _field(given.hour, range(24)),
        _field(given.day_of_month, range(1, 32)),
        _field(given.month_of_year, range(1, 13)),
        _field(given.day_of_week, range(7)),
    )
    return Crontab(" ".join(fields), both_days=True)


def _field(chosen: Collection[int], possible: range) -> str:
    r"""Return the cron field for the numbers that Celery has parsed: 1-5, \*/15, 3,4,8.

    Celery's original text cannot be reused, because it may contain ranges that cron does not support, such as fri-mon.
    """
    numbers = sorted(chosen)
    for step in range(1, len(possible) // 2 + 1):
        if numbers == list(possible[::step]):
            return "*" if step == 1 else f"*/{step}"
    if len(numbers) > 2 and numbers == list(range(numbers[0], numbers[-1] + 1)):
        return f"{numbers[0]}-{numbers[-1]}"
    return ",".join(map(str, numbers))


@dataclass(frozen=True, slots=True)
class ZonedCrontab:
    """A crontab evaluated in the project's time zone rather than beat's."""

    crontab: Crontab
    zone: tzinfo

    def after(self, moment: datetime, zone: tzinfo) -> datetime | None:
        """See Schedule.after."""
        return self.crontab.after(moment, self.zone)

    @property
    def words(self) -> str:
        return f"{self.crontab.words}, {self.zone}"

    def __str__(self) -> str:
        return f"{self.crontab} {self.zone}"


@dataclass(frozen=True, slots=True)
class FractionalInterval:
    """A schedule whose ``interval`` is not a whole number of seconds, counted from 1970-01-01 00:00 UTC.

    Beat tracks progress in whole seconds, so all runs within a second are sent at its start, with their due times as
    ETAs.
    """

    interval: timedelta

    def after(self, moment: datetime, zone: tzinfo) -> datetime | None:
        """See Schedule.after. Return the start of the second that contains the next due time."""
        second = moment.replace(microsecond=0) + SECOND
        return self._first(second).replace(microsecond=0)

    def within(self, second: datetime) -> Sequence[datetime]:
        """Return the due times within the second that starts at ``second``."""
        first = self._first(second)
        count = -((first - second - SECOND) // self.interval)
        return [first + number * self.interval for number in range(count)]

    def _first(self, moment: datetime) -> datetime:
        """Return the first due time at or after ``moment``."""
        return moment + (_EPOCH - moment) % self.interval

    @property
    def words(self) -> str:
        return str(self)

    def __str__(self) -> str:
        return f"every {self.interval.total_seconds():g}s"


@dataclass(frozen=True, slots=True)
class PolledSchedule:
    """A schedule computed by one of Celery's classes or a custom one.

    Such classes only report whether they are due now, and otherwise when to check again. So this polls them as Celery's
    beat does, but against a simulated clock. A custom class must read the time with ``self.now()``, as Celery's do.
    """

    celery: Any

    def after(self, moment: datetime, zone: tzinfo) -> datetime | None:
        """See Schedule.after. Exceptions from the project's class propagate."""
        localize = self._clock()
        clone = object.__new__(type(self.celery))  # copy.copy would call __init__ with arguments that Celery guesses
        vars(clone).update(vars(self.celery))
        at = moment.replace(microsecond=0) + SECOND
        for _ in range(MAX_POLLS):
            now = localize(at)
            clone.now = clone.nowfun = lambda now=now: now
            try:
                due, wait = clone.is_due(localize(moment))
            except NotImplementedError:
                name = type(self.celery).__name__
                raise ValueError(f"expected a schedule that implements is_due; {name} does not") from None
            if due:
                return at
            wait = wait if isinstance(wait, (int, float)) else DEFAULT_MAX_INTERVAL
            at = _ceil_second(at + max(SECOND, timedelta(seconds=wait)))
        return None

    def _clock(self) -> Callable[[datetime], datetime]:
        """Return a function that converts a time to the schedule's own clock, which may be in another zone or naive."""
        local_now = self.celery.now()
        if local_now.tzinfo is not None:
            return lambda moment: moment.astimezone(local_now.tzinfo)
        minutes = round((local_now.replace(tzinfo=UTC) - datetime.now(UTC)) / timedelta(minutes=1))
        return lambda moment: (moment.astimezone(UTC) + timedelta(minutes=minutes)).replace(tzinfo=None)

    @property
    def words(self) -> str:
        if type(self.celery) is celery_schedules.schedule:  # polled only because it is relative
            return f"every {units.format_duration(self.celery.seconds)}, rounded as Celery does"
        text, name = str(self).strip("<>"), type(self.celery).__name__
        return text if name in text else f"{name}: {text}"

    def __str__(self) -> str:
        """Return a text that is the same in every process, because beat compares it with the stored one."""
        return re.sub(r" at 0x[0-9a-f]+", "", repr(self.celery))


def _ceil_second(moment: datetime) -> datetime:
    """Round ``moment`` up to a whole second."""
    return moment if not moment.microsecond else moment.replace(microsecond=0) + SECOND
