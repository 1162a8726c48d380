"""Celery schedules under greenworker's beat are due at the same times as in Celery."""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone
from itertools import pairwise
from typing import Any
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.schedules import BaseSchedule, crontab, schedstate, schedule

from greenworker.celery_compat.periodic_tasks import CelerySchedule, FractionalInterval, ZonedCrontab, schedule_of
from greenworker.schedules import Schedule, every

BERLIN = ZoneInfo("Europe/Berlin")
NOW = datetime(2026, 1, 30, 12, 7, 5, tzinfo=UTC)  # a Friday


@pytest.fixture(scope="module")
def celery() -> Celery:
    app = Celery("shop", set_as_current=False)
    app.conf.timezone = "Europe/Berlin"
    return app


def due(schedule: Schedule, count: int = 3, moment: datetime = NOW) -> list[datetime]:
    """The next due times."""
    times: list[datetime] = []
    while len(times) < count:
        last = times[-1] if times else moment
        found = polled(schedule, last) if isinstance(schedule, CelerySchedule) else schedule.after(last, UTC)
        assert found is not None
        times.append(found)
    return times


def polled(schedule: CelerySchedule, last_run: datetime) -> datetime:
    """Return the next due time by polling ``schedule`` at the intervals it requests, on a fake clock."""
    now, real = last_run + timedelta(seconds=1), schedule.celery.now()
    ahead = timedelta(minutes=round((real.replace(tzinfo=UTC) - datetime.now(UTC)) / timedelta(minutes=1)))
    clock = lambda: now.astimezone(real.tzinfo) if real.tzinfo else (now + ahead).replace(tzinfo=None)  # noqa: E731
    with (
        patch.object(schedule.celery, "nowfun", clock),
        patch("greenworker.celery_compat.periodic_tasks.datetime") as system,
    ):
        system.now = lambda zone: now
        while not (state := schedule.poll(last_run))[0]:
            now += timedelta(seconds=max(1, math.ceil(state[1])))
    return now


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"minute": 0, "hour": 3},
        {"minute": "*/15"},
        {"minute": {7, 8, 9, 30}, "hour": [4, 12]},
        {"minute": 5, "hour": "22-2"},
        {"minute": "50-5/5", "hour": "*/6"},
        {"minute": 0, "hour": 9, "day_of_week": "mon-fri"},
        {"minute": 0, "hour": 9, "day_of_week": "fri-mon"},
        {"minute": 0, "hour": 9, "day_of_week": "sunday"},
        {"minute": 0, "hour": 9, "day_of_week": "*/2", "day_of_month": "*/2"},
        {"minute": 0, "hour": 9, "day_of_month": "1-7", "day_of_week": "mon"},
        {"minute": 0, "hour": 0, "day_of_month": 31, "month_of_year": "*/3"},
        {"minute": 59, "hour": 23, "day_of_month": (2, 29), "month_of_year": "feb"},
    ],
    ids=str,
)
def test_a_crontab_is_due_as_in_celery(celery: Celery, fields: dict[str, Any]) -> None:
    given = crontab(**fields, app=celery)
    ours = schedule_of(given, BERLIN)
    assert isinstance(ours, ZonedCrontab)
    assert due(ours) == due(CelerySchedule(given))


@pytest.mark.parametrize("night", [datetime(2026, 3, 28, 22, tzinfo=UTC), datetime(2026, 10, 24, 22, tzinfo=UTC)])
@pytest.mark.parametrize("fields", [("0,30", "2"), ("*/30", "1-3"), ("0", "*/2"), ("*/15", "2")], ids=str)
def test_fixed_hours_match_celery_across_dst_changes(celery: Celery, night: datetime, fields: tuple[str, str]) -> None:
    given = crontab(*fields, app=celery)
    assert due(schedule_of(given, BERLIN), 6, night) == due(CelerySchedule(given), 6, night)


def test_celery_interval_becomes_native_interval(celery: Celery) -> None:
    assert schedule_of(schedule(30.0, app=celery), BERLIN) == every(30)
    assert schedule_of(schedule(timedelta(hours=1), app=celery), BERLIN) == every(3600)


def test_fractional_interval_yields_each_due_time_once() -> None:
    for interval in (0.25, 0.4, 0.7, 1.5, 2.5):
        ours = schedule_of(schedule(interval), UTC)
        assert isinstance(ours, FractionalInterval)
        times = [time for second in due(ours, 20) for time in ours.within(second)]
        assert {later - earlier for earlier, later in pairwise(times)} == {timedelta(seconds=interval)}
        assert times[0] - NOW <= timedelta(seconds=interval + 1)


def test_relative_daily_interval_is_due_at_project_midnight(celery: Celery) -> None:
    ours = schedule_of(schedule(timedelta(days=1), relative=True, app=celery), BERLIN)
    assert due(ours, 2) == [datetime(2026, 1, 30, 23, tzinfo=UTC), datetime(2026, 1, 31, 23, tzinfo=UTC)]


class Office(schedule):
    """Due only between nine and five."""

    def is_due(self, last_run_at: datetime) -> Any:
        if not 9 <= self.now().hour < 17:
            return schedstate(False, 1800)
        return super().is_due(last_run_at)


class Ticking(BaseSchedule):
    """Due relative to its last run. Its custom constructor keeps Celery's methods from copying it."""

    def __init__(self, minutes: int, *, app: Celery) -> None:
        super().__init__(app=app)
        self.minutes = minutes

    def is_due(self, last_run_at: datetime) -> Any:
        left = (last_run_at + timedelta(minutes=self.minutes) - self.now()).total_seconds()
        return schedstate(left <= 0, left)


def test_custom_schedule_classes_are_polled(celery: Celery) -> None:
    office = schedule_of(Office(7200, app=celery), BERLIN)
    assert [time.astimezone(BERLIN).hour for time in due(office, 4)] == [15, 9, 11, 13]
    ticking = schedule_of(Ticking(10, app=celery), BERLIN)
    assert due(ticking, 2) == [NOW + timedelta(minutes=10), NOW + timedelta(minutes=20)]
    assert str(schedule_of(Ticking(10, app=celery), BERLIN)) == str(ticking), "beat stores it"


@pytest.mark.parametrize("now", [lambda: datetime.now(UTC), lambda: datetime.now(timezone(timedelta(hours=1)))])
def test_schedule_nowfun_is_respected(celery: Celery, now: Callable[[], datetime]) -> None:
    """Celery treats a naive time as UTC, so this clock is ahead by its UTC offset."""
    ahead = now().utcoffset()
    assert ahead is not None
    given = crontab(minute=30, hour="*", nowfun=lambda: now().replace(tzinfo=None), app=celery)
    assert due(schedule_of(given, BERLIN), 1) == [datetime(2026, 1, 30, 12, 30, tzinfo=UTC)]
    daily = crontab(minute=30, hour=20, nowfun=lambda: now().replace(tzinfo=None), app=celery)
    assert due(schedule_of(daily, BERLIN), 1) == [datetime(2026, 1, 30, 19, 30, tzinfo=UTC) - ahead]


@pytest.mark.parametrize("given", [None, schedule(0), schedule(-1), schedule(1e-6)])
def test_invalid_schedule_raises_value_error(given: Any) -> None:
    with pytest.raises(ValueError, match="expected"):
        schedule_of(given, UTC)


def test_solar_schedule_is_due_at_sunset(celery: Celery) -> None:
    pytest.importorskip("ephem")
    from celery.schedules import solar

    sunset, next_sunset = due(schedule_of(solar("sunset", 52.5, 13.4, app=celery), BERLIN), 2)
    assert sunset.astimezone(BERLIN).strftime("%d %H") == "30 16"
    assert timedelta(hours=24) < next_sunset - sunset < timedelta(hours=24, minutes=3)
