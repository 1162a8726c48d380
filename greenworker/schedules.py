"""Schedules for periodic tasks, in human-readable form: ``every 30s``, ``crontab(hour=3)``, ``0 3 * * *``.

Rule: due times depend only on the schedule, not on when a node started or a task last ran. All nodes therefore compute
the same due times, and a node that takes over continues where the previous one stopped.

Daylight saving changes are handled as in Debian's cron, by the cronsim library: see ``Crontab.after``.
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
_BOUNDS = ((0, 59), (0, 23), (1, 31), (1, 12), (0, 6))  # the minimum and maximum of each field
_RANGE = re.compile(r"(\d{1,2})-(\d{1,2})(?:/([1-9]\d?))?")
_FIELDS = ("minute", "hour", "day_of_month", "month_of_year", "day_of_week")  # in cron order
_FIRST_SPAN = timedelta(minutes=2)  # how far back ``latest`` searches at first


class Schedule(Protocol):
    """Determines when a task is due. ``parse`` can read its ``str()`` back."""

    def after(self, moment: datetime, zone: tzinfo) -> datetime | None:
        """Return the first due time after ``moment``, in UTC, or None if there is none within 50 years."""

    @property
    def words(self) -> str:
        """A human-readable description."""


@dataclass(frozen=True, slots=True)
class Every:
    """Due every ``seconds``, counted from the Unix epoch, so ``every 1h`` is due on the hour."""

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
    """A cron expression: minute, hour, day of month, month, day of week.

    If both day of month and day of week are restricted, either may match, as in cron. With ``both_days`` both must
    match, as in Celery.
    """

    line: str
    both_days: bool = False

    def __post_init__(self) -> None:
        fields = self.line.split()
        if len(fields) != len(_FIELDS):
            raise ValueError(f"a cron line has the fields {', '.join(_FIELDS)}")
        fields = [_expand_wraparound(field, *bounds) for field, bounds in zip(fields, _BOUNDS, strict=True)]
        object.__setattr__(self, "line", " ".join(fields))
        from cronsim import CronSimError  # imported lazily: every process reads settings, but few use cron

        try:
            self._simulation(datetime.now(UTC))
        except CronSimError as exc:
            raise ValueError(f"invalid cron line: {str(exc).lower()}") from None
        object.__setattr__(self, "both_days", self.both_days and self._restricts_both_days)

    def after(self, moment: datetime, zone: tzinfo) -> datetime | None:
        """Return the first due time after ``moment``: see Schedule.after.

        When the clocks go forward, anything due in the skipped hour is due right after it. When they go back, an hour
        repeats: fixed times are due only in the first pass, while intervals of minutes or hours (fields starting with
        ``*``) are due in both.
        """
        for due in self._simulation(moment.astimezone(zone)) or ():
            if due > moment:  # in the repeated hour, cronsim starts with times from the first pass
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
        """Return cronsim's iterator over due times, or None for an impossible date such as 31 February.

        Raise CronSimError if the line is invalid.
        """
        from cronsim import CronSim, CronSimError

        try:
            simulation = CronSim(self.line, moment)
        except CronSimError:
            minute, hour, day, month, weekday = self.line.split()
            # One of these raises, unless every field is valid and only the combination of day and month is not.
            CronSim(f"{minute} {hour} {day} * {weekday}", moment)
            CronSim(f"{minute} {hour} * {month} {weekday}", moment)
            return None
        if self.both_days:
            simulation.day_and = True
        return simulation


class PolledSchedule:
    """A schedule that only knows whether it is due now. Beat calls ``poll`` in place of ``after``."""

    def poll(self, last_run: datetime) -> tuple[bool, float]:
        """Return whether the task is due, and the seconds until the next call. The project's errors propagate."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class Unusable:
    """A placeholder for a schedule that beat cannot use. ``reason`` says why, and how to fix it."""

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
    """Create a schedule with Celery's arguments and semantics: ``crontab(hour=3, minute=0)``, ``crontab("*/15")``.

    Each argument is a number, an iterable of numbers, or a cron field. Days and months may be given by name. All
    arguments must match. Raise ValueError if one is invalid.
    """
    given = {
        "minute": minute,
        "hour": hour,
        "day_of_month": day_of_month,
        "month_of_year": month_of_year,
        "day_of_week": day_of_week,
    }
    return Crontab(" ".join(_field(name, given[name]) for name in _FIELDS), both_days=True)


def _expand_wraparound(field: str, first: int, last: int) -> str:
    """Expand wrap-around ranges, such as the hours 22-2, into lists, because cron does not support them."""

    def expand(part: str) -> str:
        match = _RANGE.fullmatch(part)
        if match is None or not first <= int(match[2]) < int(match[1]) <= last:
            return part
        values = [*range(int(match[1]), last + 1), *range(first, int(match[2]) + 1)]
        return ",".join(map(str, values[:: int(match[3] or 1)]))

    return ",".join(map(expand, field.split(",")))


def _field(name: str, value: int | str | Iterable[int | str]) -> str:
    text = str(value) if isinstance(value, (int, str)) else ",".join(map(str, value))
    text = re.sub(r"\s+", "", text)
    if not text:
        raise ValueError(f"{name}: expected a number, a list of numbers, or a string such as */15")
    if name in ("day_of_week", "month_of_year"):  # cron uses three-letter names
        text = re.sub(r"[A-Za-z]{4,}", lambda word: word[0][:3], text)
    return text


def parse(text: str) -> Schedule:
    """Parse a schedule. Raise ValueError, with a message that does not include ``text``, if it is invalid."""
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
    """Parse the keyword arguments of a ``crontab(...)`` call in an INI file."""
    import ast  # imported lazily: every process reads settings, but few have such calls

    try:
        call = ast.parse(f"crontab({text})", mode="eval").body
        assert isinstance(call, ast.Call)
        arguments = {keyword.arg or "**": ast.literal_eval(keyword.value) for keyword in call.keywords}
    except (SyntaxError, ValueError, AssertionError):
        raise ValueError("crontab arguments must be numbers or quoted strings") from None
    if call.args or not set(arguments) <= set(_FIELDS):
        raise ValueError(f"crontab takes {', '.join(f'{name}=' for name in _FIELDS)}")
    return arguments


def every(seconds: float | timedelta) -> Every:
    """Create a schedule with a fixed interval. Raise ValueError unless it is a whole number of seconds."""
    count = seconds.total_seconds() if isinstance(seconds, timedelta) else float(seconds)
    if not count.is_integer():
        raise ValueError("expected whole seconds, one or more")
    return Every(int(count))


def as_schedule(value: Schedule | str | float | timedelta) -> Schedule:
    """Convert a schedule, string, number of seconds or timedelta to a Schedule. Raise ValueError if it is invalid."""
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
    """Return the last due time in the interval (``after``, ``until``], or None if there is none."""
    span = _FIRST_SPAN  # search backwards from ``until``: there may be years of earlier due times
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
    """Return the named time zone, such as Europe/Berlin. Raise ValueError if it is not installed."""
    if name == "UTC":  # works even without a time zone database
        return UTC
    from zoneinfo import ZoneInfo

    try:
        return ZoneInfo(name)
    except (OSError, ValueError, KeyError):  # ZoneInfoNotFoundError is a KeyError; a directory gives OSError
        raise ValueError("the name of an installed time zone, such as Europe/Berlin") from None
