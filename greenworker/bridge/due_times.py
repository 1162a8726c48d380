"""When the schedules of a Celery project are due, for greenworker's beat.

Celery's numbers, timedeltas and crontabs become greenworker's own schedules, which say the same. Like all of those,
"every hour" is then each full hour, whenever beat was started. Every other schedule is asked itself: see ``Asked``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any

from celery import schedules as celerys
from celery.beat import DEFAULT_MAX_INTERVAL

from greenworker.base import units
from greenworker.schedules import Crontab, Schedule, every

SECOND = timedelta(seconds=1)
SHORTEST = timedelta(milliseconds=1)
LOOKS = 10_000  # at the most, to find the next due time of a schedule that is asked: a week with one look a minute
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def schedule_of(given: Any, zone: tzinfo) -> Schedule:
    """What ``given``, the schedule of an entry, is for greenworker. ``zone``: that of the project.

    Raises ValueError for one that makes no sense.
    """
    if given is None:
        raise ValueError("expected a schedule, such as crontab(hour=3, minute=0) or a number of seconds; got none")
    if type(given) is celerys.schedule and not given.relative:
        return _interval(given.run_every)
    if type(given) is celerys.crontab and given.nowfun is None:
        return InZone(_crontab(given), zone)
    return Asked(given)


def _interval(run_every: timedelta) -> Schedule:
    if run_every < SHORTEST:
        raise ValueError(f"expected an interval of a millisecond or more, got {run_every.total_seconds():g} s")
    return Fractions(run_every) if run_every % SECOND else every(run_every)


def _crontab(given: celerys.crontab) -> Crontab:
    fields = (
        _field(given.minute, range(60)),
        _field(given.hour, range(24)),
        _field(given.day_of_month, range(1, 32)),
        _field(given.month_of_year, range(1, 13)),
        _field(given.day_of_week, range(7)),
    )
    return Crontab(" ".join(fields), both_days=True)


def _field(chosen: Collection[int], possible: range) -> str:
    """The field of a cron line that stands for the numbers that Celery has read: 1-5, \\*/15, 3,4,8.

    Celery's own text will not do, since it may have ranges that cron does not know, such as fri-mon.
    """
    numbers = sorted(chosen)
    for step in range(1, len(possible) // 2 + 1):
        if numbers == list(possible[::step]):
            return "*" if step == 1 else f"*/{step}"
    if len(numbers) > 2 and numbers == list(range(numbers[0], numbers[-1] + 1)):
        return f"{numbers[0]}-{numbers[-1]}"
    return ",".join(map(str, numbers))


@dataclass(frozen=True, slots=True)
class InZone:
    """A cron line in the project's time zone, whatever that of beat is."""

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
class Fractions:
    """Due every ``interval``, which is not a number of whole seconds, counted from 1970-01-01 00:00 UTC.

    Beat's progress has whole seconds. So all due times within a second are dealt with at its beginning, and the
    messages have them as their ETA.
    """

    interval: timedelta

    def after(self, moment: datetime, zone: tzinfo) -> datetime | None:
        """See Schedule.after. It is the second in which the next due time is."""
        second = moment.replace(microsecond=0) + SECOND
        return self._first(second).replace(microsecond=0)

    def within(self, second: datetime) -> Sequence[datetime]:
        """The due times in the second that begins then."""
        first = self._first(second)
        count = -((first - second - SECOND) // self.interval)
        return [first + number * self.interval for number in range(count)]

    def _first(self, moment: datetime) -> datetime:
        """The first due time that is not before ``moment``."""
        return moment + (_EPOCH - moment) % self.interval

    @property
    def words(self) -> str:
        return str(self)

    def __str__(self) -> str:
        return f"every {self.interval.total_seconds():g}s"


@dataclass(frozen=True, slots=True)
class Asked:
    """A schedule that Celery's own class computes, or one of the project's.

    Those say whether they are due now, and else when to look again. So this does what Celery's beat does, but with a
    clock that it sets forward itself. A class that reads the time must do so with ``self.now()``, as Celery's do.
    """

    celery: Any

    def after(self, moment: datetime, zone: tzinfo) -> datetime | None:
        """See Schedule.after. Raises what the project's class raises."""
        seen = self._clock()
        asked = object.__new__(type(self.celery))  # copy.copy would call __init__ with arguments that Celery guesses
        vars(asked).update(vars(self.celery))
        at = moment.replace(microsecond=0) + SECOND
        for _ in range(LOOKS):
            now = seen(at)
            asked.now = asked.nowfun = lambda now=now: now
            try:
                due, wait = asked.is_due(seen(moment))
            except NotImplementedError:
                name = type(self.celery).__name__
                raise ValueError(f"expected a schedule whose is_due tells when it is due; {name} has none") from None
            if due:
                return at
            wait = wait if isinstance(wait, (int, float)) else DEFAULT_MAX_INTERVAL
            at = _whole(at + max(SECOND, timedelta(seconds=wait)))
        return None

    def _clock(self) -> Callable[[datetime], datetime]:
        """What the schedule's own clock shows at a moment. It may be in a time zone of its own, or know of none."""
        shown = self.celery.now()
        if shown.tzinfo is not None:
            return lambda moment: moment.astimezone(shown.tzinfo)
        minutes = round((shown.replace(tzinfo=UTC) - datetime.now(UTC)) / timedelta(minutes=1))
        return lambda moment: (moment.astimezone(UTC) + timedelta(minutes=minutes)).replace(tzinfo=None)

    @property
    def words(self) -> str:
        if type(self.celery) is celerys.schedule:  # asked because it is relative
            return f"every {units.format_duration(self.celery.seconds)}, rounded as Celery does"
        text, name = str(self).strip("<>"), type(self.celery).__name__
        return text if name in text else f"{name}: {text}"

    def __str__(self) -> str:
        """The same in every process, for beat compares it with what it has stored."""
        return re.sub(r" at 0x[0-9a-f]+", "", repr(self.celery))


def _whole(moment: datetime) -> datetime:
    """The first whole second that is not before ``moment``."""
    return moment if not moment.microsecond else moment.replace(microsecond=0) + SECOND
