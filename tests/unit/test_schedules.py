"""Due times of periodic tasks: intervals, cron lines, Celery's crontab and daylight saving time (DST)."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greenworker.schedules import Crontab, Schedule, as_schedule, crontab, every, latest, parse, time_zone

BERLIN = time_zone("Europe/Berlin")  # 2026: forward on 29 March at 02:00, back on 25 October at 03:00
NOW = datetime(2026, 6, 1, 12, 0, 0, 500_000, UTC)


def due_times(schedule: Schedule, start: datetime, count: int, zone: str = "Europe/Berlin") -> list[str]:
    """Return the next ``count`` due times, formatted in ``zone``."""
    found, moment = [], start
    for _ in range(count):
        due = schedule.after(moment, time_zone(zone))
        assert due is not None
        assert due > moment
        found.append(due.astimezone(time_zone(zone)).strftime("%d %H:%M %Z"))
        moment = due
    return found


@pytest.mark.parametrize(
    ("text", "due", "words"),
    [
        ("every 30s", "2026-06-01T12:00:30", "every 30s"),
        ("every 1h30m", "2026-06-01T13:30:00", "every 90m"),
        ("0 3 * * *", "2026-06-02T03:00:00", "At 03:00 every day"),
        ("*/15 8-18 * * MON-FRI", "2026-06-01T12:15:00", "Every 15th minute"),
        ("crontab(hour=3, minute=0)", "2026-06-02T03:00:00", "At 03:00 every day"),
        ("crontab(minute=0, hour='22-2')", "2026-06-01T22:00:00", "At minute 0 past hours 22, 23, 0, 1, and 2"),
        ("0 22-4/3 * * *", "2026-06-01T22:00:00", "At 01:00, 04:00, and 22:00 every day"),
        ("crontab(minute='*/5')", "2026-06-01T12:05:00", "Every fifth minute"),
        ("crontab(minute=0, hour=[4, 16], day_of_week='friday')", "2026-06-05T04:00:00", "on Friday"),
        # Celery's crontab requires both day fields to match; cron requires either
        ("crontab(minute=0, hour=0, day_of_week='mon')", "2026-06-08T00:00:00", "on Monday"),
        (
            "crontab(minute=0, hour=0, day_of_month='1-7', day_of_week='tue')",
            "2026-06-02T00:00:00",
            "both days must match",
        ),
        ("0 0 13 * FRI", "2026-06-05T00:00:00", "either day must match"),
        ("crontab(minute=0, hour=0, day_of_month=13, day_of_week='fri')", "2026-11-13T00:00:00", "both days"),
    ],
)
def test_parsed_schedule_has_due_time_and_description_and_round_trips(text: str, due: str, words: str) -> None:
    schedule = parse(text)
    assert schedule.after(NOW, UTC) == datetime.fromisoformat(due).replace(tzinfo=UTC)
    assert words in schedule.words
    assert parse(str(schedule)) == schedule


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("every 3x", "a duration such as"),
        ("every 1.5s", "whole seconds"),
        ("every 0s", "whole seconds"),
        ("3 * * *", "a cron line has the fields minute, hour"),
        ("* * * * * *", "a cron line has the fields minute, hour"),
        ("60 * * * *", "bad minute"),
        ("0 0 32 * *", "bad day-of-month"),
        ("0 3 1 13 *", "bad month"),
        ("0 3 1 foo *", "bad month"),
        ("crontab(hours=3)", "crontab takes minute=, hour="),
        ("crontab(3)", "crontab takes minute=, hour="),
        ("crontab(hour=[])", "hour: expected a number"),
        ("crontab(hour=__import__('os').getpid())", "numbers or quoted strings"),
    ],
)
def test_invalid_schedule_error_gives_reason(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match="every DURATION") as caught:
        parse(text)
    assert reason in str(caught.value)


@pytest.mark.parametrize(
    "schedule", [parse("0 0 30 2 *"), parse("0 0 31 4,6 *"), crontab(day_of_month=31, month_of_year=2, day_of_week=1)]
)
def test_impossible_date_is_never_due(schedule: Schedule) -> None:
    assert schedule.after(NOW, BERLIN) is None


def test_as_schedule_accepts_seconds_timedelta_and_crontab() -> None:
    assert as_schedule(30) == as_schedule(30.0) == as_schedule(timedelta(seconds=30)) == parse("every 30s")
    assert as_schedule(crontab(hour=3, minute=0)) == Crontab("0 3 * * *")


# --- daylight saving time -------------------------------------------------------------------------------------------


def test_time_skipped_by_dst_is_due_right_after_the_gap() -> None:
    start = datetime(2026, 3, 28, 0, tzinfo=UTC)
    assert due_times(parse("30 2 * * *"), start, 3) == ["28 02:30 CET", "29 03:00 CEST", "30 02:30 CEST"]


def test_time_repeated_by_dst_is_due_once() -> None:
    start = datetime(2026, 10, 24, 12, tzinfo=UTC)
    assert due_times(parse("30 2 * * *"), start, 2) == ["25 02:30 CEST", "26 02:30 CET"]
    in_the_second_of_the_two_hours = datetime(2026, 10, 25, 1, 10, tzinfo=UTC)
    assert due_times(parse("30 2 * * *"), in_the_second_of_the_two_hours, 1) == ["26 02:30 CET"]


def test_minute_steps_continue_through_dst_changes() -> None:
    forward, back = datetime(2026, 3, 29, 0, 10, tzinfo=UTC), datetime(2026, 10, 25, 0, 10, tzinfo=UTC)
    assert due_times(parse("*/30 * * * *"), forward, 3) == ["29 01:30 CET", "29 03:00 CEST", "29 03:30 CEST"]
    assert due_times(parse("*/30 * * * *"), back, 4) == [
        "25 02:30 CEST",
        "25 02:00 CET",
        "25 02:30 CET",
        "25 03:00 CET",
    ]


ZONES = st.sampled_from(
    ["UTC", "Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "Asia/Kolkata", "Africa/Cairo"]
)
MOMENTS = st.datetimes(datetime(2020, 1, 1), datetime(2035, 1, 1)).map(lambda moment: moment.replace(tzinfo=UTC))
SCHEDULES = st.one_of(
    st.integers(1, 100_000).map(every),
    st.builds(crontab, minute=st.integers(0, 59), hour=st.integers(0, 23)),
    st.sampled_from(["*/7 * * * *", "0 */5 * * *", "15,45 1-3 * * *", "0 2 * * SUN", "* 2 * * *", "0 0 1 * *"]).map(
        parse
    ),
)


@given(st.integers(0, 59), st.integers(0, 23), ZONES, MOMENTS)
def test_daily_schedule_is_due_once_per_day(minute: int, hour: int, zone: str, start: datetime) -> None:
    schedule, moment, dates = crontab(minute, hour), start, []
    for _ in range(40):
        due = schedule.after(moment, time_zone(zone))
        assert due is not None
        dates.append(due.astimezone(time_zone(zone)).date())
        moment = due
    assert all(later - earlier == timedelta(days=1) for earlier, later in pairwise(dates))


@given(SCHEDULES, ZONES, MOMENTS, st.integers(0, 200_000))
def test_next_due_time_does_not_depend_on_when_it_is_computed(
    schedule: Schedule, zone: str, start: datetime, passed: int
) -> None:
    """A node that takes over starts from a different time, and must neither add nor miss a run."""
    due = schedule.after(start, time_zone(zone))
    assert due is not None
    assert due > start
    asked_at = min(start + timedelta(seconds=passed), due - timedelta(seconds=1))
    if asked_at >= start:
        assert schedule.after(asked_at, time_zone(zone)) == due


@given(SCHEDULES, ZONES, MOMENTS, st.integers(1, 50))
def test_latest_returns_most_recent_due_time(schedule: Schedule, zone: str, start: datetime, count: int) -> None:
    times = [start]
    for _ in range(count):
        due = schedule.after(times[-1], time_zone(zone))
        assert due is not None
        times.append(due)
    assert latest(schedule, start, times[-1], time_zone(zone)) == times[-1]
    before_the_first = times[1] - timedelta(microseconds=1)
    assert latest(schedule, start, before_the_first, time_zone(zone)) is None
