"""Schedules: when a periodic task is due, as people write it: ``every 30s``, ``crontab(hour=3)``, ``0 3 * * *``.

The rule this file keeps: due times depend on the schedule alone, and not on when a node was started or a task last ran.
So all nodes work out the same due times, and a node that takes over goes on where another one has stopped.

When the clocks change, tasks are due as with Debian's cron (the library cronsim does it): see ``Crontab.after``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import TYPE_CHECKING, Protocol

from greenworker.base import units

if TYPE_CHECKING:
    from cronsim import CronSim

EXPECTED = (
    "every DURATION (whole seconds, such as every 30s), crontab(hour=3, minute=0), or a cron line such as 0 3 * * *"
)

_CALL = re.compile(r"crontab\s*\((.*)\)", re.DOTALL)
_ENDS = ((0, 59), (0, 23), (1, 31), (1, 12), (0, 6))  # the least and the greatest value of each field
_RANGE = re.compile(r"(\d{1,2})-(\d{1,2})(?:/([1-9]\d?))?")
_FIELDS = ("minute", "hour", "day_of_month", "month_of_year", "day_of_week")  # in the order of a cron line
_FIRST_SPAN = timedelta(minutes=2)  # how far back ``latest`` looks first


class Schedule(Protocol):
    """When something is due. ``str()`` of one is what ``parse`` reads back."""

    def after(self, moment: datetime, zone: tzinfo) -> datetime | None:
        """The first due time after ``moment``, in UTC; None if there is none in the next 50 years."""

    @property
    def words(self) -> str:
        """The schedule, for people."""


@dataclass(frozen=True, slots=True)
class Every:
    """Due every ``seconds``, counted from 1970-01-01 00:00 UTC. So ``every 1h`` is due at each full hour."""

    seconds: int

    def __post_init__(self) -> None:
        if type(self.seconds) is not int or self.seconds < 1:
            raise ValueError("expected whole seconds, one or more")

    def after(self, moment: datetime, zone: tzinfo) -> datetime | None:
        count = int(moment.timestamp()) // self.seconds + 1
        return datetime.fromtimestamp(count * self.seconds, UTC)

    @property
    def words(self) -> str:
        return str(self)

    def __str__(self) -> str:
        return f"every {units.format_duration(self.seconds)}"


@dataclass(frozen=True, slots=True)
class Crontab:
    """A line of cron: minute, hour, day of the month, month, day of the week.

    If both the day of the month and the day of the week are restricted, one of them has to match, as in cron; with
    ``both_days`` both have to, as in Celery.
    """

    line: str
    both_days: bool = False

    def __post_init__(self) -> None:
        fields = self.line.split()
        if len(fields) != len(_FIELDS):
            raise ValueError(f"a cron line has the fields {', '.join(_FIELDS)}")
        fields = [_without_wraps(field, *ends) for field, ends in zip(fields, _ENDS, strict=True)]
        object.__setattr__(self, "line", " ".join(fields))
        from cronsim import CronSimError  # imported here, because every process reads settings, but few have cron lines

        try:
            self._simulation(datetime.now(UTC))
        except CronSimError as exc:
            raise ValueError(f"cron cannot read it: {str(exc).lower()}") from None
        object.__setattr__(self, "both_days", self.both_days and self._restricts_both_days)

    def after(self, moment: datetime, zone: tzinfo) -> datetime | None:
        """See Schedule.after.

        When the clocks go forward, what was due in the missing hour is due right after it. When they go back, an hour
        comes twice: what is due at a fixed time is due in the first of the two only; what is due every so many minutes
        or hours (fields that begin with ``*``) is due in both.
        """
        for due in self._simulation(moment.astimezone(zone)) or ():
            if due > moment:  # in the second of the two hours cronsim begins with due times of the first
                return due.astimezone(UTC)
        return None

    @property
    def words(self) -> str:
        simulation = self._simulation(datetime.now(UTC))
        text = simulation.explain() if simulation is not None else f"Never ({self.line})"
        if not self._restricts_both_days:
            return text
        return f"{text} ({'both days' if self.both_days else 'either day'} must match)"

    def __str__(self) -> str:
        if not self.both_days:
            return self.line
        fields = zip(_FIELDS, self.line.split(), strict=True)
        return f"crontab({', '.join(f'{name}={text!r}' for name, text in fields if text != '*')})"

    @property
    def _restricts_both_days(self) -> bool:
        fields = self.line.split()
        return not (fields[2].startswith("*") or fields[4].startswith("*"))

    def _simulation(self, moment: datetime) -> CronSim | None:
        """cronsim's iterator over due times; None for a date that does not exist, such as 31 February.

        Raises CronSimError.
        """
        from cronsim import CronSim, CronSimError

        try:
            simulation = CronSim(self.line, moment)
        except CronSimError:
            minute, hour, day, month, weekday = self.line.split()
            # One of these raises, unless each field is right and only day and month do not go together.
            CronSim(f"{minute} {hour} {day} * {weekday}", moment)
            CronSim(f"{minute} {hour} * {month} {weekday}", moment)
            return None
        if self.both_days:
            simulation.day_and = True
        return simulation


@dataclass(frozen=True, slots=True)
class Unusable:
    """Stands for a schedule that beat cannot use. ``reason`` says why, and what to do about it."""

    reason: str

    def after(self, moment: datetime, zone: tzinfo) -> datetime | None:
        return None

    @property
    def words(self) -> str:
        return f"Never: {self.reason}"


def crontab(
    minute: int | str | Iterable[int | str] = "*",
    hour: int | str | Iterable[int | str] = "*",
    day_of_week: int | str | Iterable[int | str] = "*",
    day_of_month: int | str | Iterable[int | str] = "*",
    month_of_year: int | str | Iterable[int | str] = "*",
) -> Crontab:
    """A schedule with Celery's names and meaning: ``crontab(hour=3, minute=0)``, ``crontab(minute="*/15")``.

    Each argument is a number, several numbers, or text as in a cron line; days and months may be given by name. All
    arguments have to match. Raises ValueError.
    """
    given = {
        "minute": minute,
        "hour": hour,
        "day_of_month": day_of_month,
        "month_of_year": month_of_year,
        "day_of_week": day_of_week,
    }
    return Crontab(" ".join(_field(name, given[name]) for name in _FIELDS), both_days=True)


def _without_wraps(field: str, first: int, last: int) -> str:
    """A field in which ranges that go over its end, such as the hours 22-2, are lists: cron has no such ranges."""

    def listed(part: str) -> str:
        match = _RANGE.fullmatch(part)
        if match is None or not first <= int(match[2]) < int(match[1]) <= last:
            return part
        values = [*range(int(match[1]), last + 1), *range(first, int(match[2]) + 1)]
        return ",".join(map(str, values[:: int(match[3] or 1)]))

    return ",".join(map(listed, field.split(",")))


def _field(name: str, value: int | str | Iterable[int | str]) -> str:
    text = str(value) if isinstance(value, (int, str)) else ",".join(map(str, value))
    text = re.sub(r"\s+", "", text)
    if not text:
        raise ValueError(f"{name}: expected a number, several, or text such as */15")
    if name in ("day_of_week", "month_of_year"):  # cron knows names by their first three letters
        text = re.sub(r"[A-Za-z]{4,}", lambda word: word[0][:3], text)
    return text


def parse(text: str) -> Schedule:
    """The schedule that ``text`` describes. Raises ValueError, whose message does not contain ``text``."""
    try:
        return _parse(text.strip())
    except (ValueError, TypeError) as exc:
        raise ValueError(f"{EXPECTED}: {exc}") from None


def _parse(text: str) -> Schedule:
    word, _, rest = text.partition(" ")
    if word.lower() == "every":
        return every(units.parse_duration(rest))
    call = _CALL.fullmatch(text)
    return Crontab(text) if call is None else crontab(**_arguments(call[1]))


def _arguments(text: str) -> dict[str, int | str | list[int | str]]:
    """The keyword arguments of a call of ``crontab`` in an INI file."""
    import ast  # imported here, because every process reads settings, but few have such calls

    try:
        call = ast.parse(f"crontab({text})", mode="eval").body
        assert isinstance(call, ast.Call)
        arguments = {keyword.arg or "**": ast.literal_eval(keyword.value) for keyword in call.keywords}
    except (SyntaxError, ValueError, AssertionError):
        raise ValueError("the arguments of crontab are numbers and quoted text") from None
    if call.args or not set(arguments) <= set(_FIELDS):
        raise ValueError(f"crontab takes {', '.join(f'{name}=' for name in _FIELDS)}")
    return arguments


def every(seconds: float | timedelta) -> Every:
    """A schedule that is due every so many seconds. Raises ValueError if that is not a whole number."""
    count = seconds.total_seconds() if isinstance(seconds, timedelta) else float(seconds)
    if not count.is_integer():
        raise ValueError("expected whole seconds, one or more")
    return Every(int(count))


def as_schedule(value: Schedule | str | float | timedelta) -> Schedule:
    """The schedule that ``value`` stands for: a schedule, its text, seconds or a timedelta. Raises ValueError."""
    if isinstance(value, str):
        return parse(value)
    if isinstance(value, (int, float, timedelta)):
        try:
            return every(value)
        except ValueError as exc:
            raise ValueError(f"{EXPECTED}: {exc}") from None
    if not callable(getattr(value, "after", None)):
        raise ValueError(EXPECTED)
    return value


def latest(schedule: Schedule, after: datetime, until: datetime, zone: tzinfo) -> datetime | None:
    """The last due time after ``after`` and not after ``until``; None if there is none."""
    span = _FIRST_SPAN  # searched backwards from ``until``, since there may be years of due times before it
    while True:
        start = max(after, until - span)
        found = schedule.after(start, zone)
        if found is not None and found <= until:
            break
        if start == after:
            return None
        span *= 4
    while (later := schedule.after(found, zone)) is not None and later <= until:
        found = later
    return found


def time_zone(name: str) -> tzinfo:
    """The time zone of that name, such as Europe/Berlin. Raises ValueError if this machine does not know it."""
    if name == "UTC":  # also where no time zones are installed
        return UTC
    from zoneinfo import ZoneInfo

    try:
        return ZoneInfo(name)
    except (OSError, ValueError, KeyError):  # ZoneInfoNotFoundError is a KeyError; a folder's name an OSError
        raise ValueError("the name of a time zone that this machine knows, such as Europe/Berlin") from None
