"""Due-time computation, without a broker: downtime, clock jumps and schedule changes."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta, tzinfo

import pytest

from greenworker.app.periodic import PeriodicTask
from greenworker.app.signature import Signature
from greenworker.broker.beat import Progress
from greenworker.schedules import PolledSchedule, parse
from greenworker.worker.beat.timetable import Timetable

NOON = datetime(2026, 6, 1, 12, tzinfo=UTC)
TAKEOVER = timedelta(seconds=30)


def periodic(schedule: str, name: str = "tick", catch_up_limit: float | None = None) -> PeriodicTask:
    return PeriodicTask(name, Signature("shop.tick"), parse(schedule), "shop.py:1", catch_up_limit)


def at(seconds: float) -> datetime:
    return NOON + timedelta(seconds=seconds)


class Node:
    """A timetable with its progress kept in memory instead of in a store."""

    def __init__(self, *tasks: PeriodicTask, progress: Mapping[str, Progress] | None = None, zone: str = "UTC") -> None:
        self.timetable = Timetable(tasks, zone, TAKEOVER)
        self.progress = dict(progress or {})

    def sent(self, now: datetime) -> list[str]:
        """Return the runs sent at ``now``, each as the task name and seconds after noon."""
        self.progress = self.timetable.begin(self.progress, now)
        found = []
        for due in list(self.timetable.due(self.progress, now)):
            self.progress[due.task.name] = due.progress
            found += [f"{due.task.name} {(time - NOON).total_seconds():g}" for time in due.times]
        return found


def test_new_task_starts_at_next_due_time_and_each_is_sent_once() -> None:
    node = Node(periodic("every 10s"), periodic("0 13 * * *", "daily"))
    assert node.sent(at(0)) == []
    assert node.sent(at(9.999)) == []
    assert node.sent(at(10)) == ["tick 10"]
    assert node.sent(at(10)) == []
    assert node.sent(at(3600)) == ["tick 3600", "daily 3600"]


def test_takeover_sends_all_missed_runs_and_long_outage_only_the_last(
    caplog: pytest.LogCaptureFixture,
) -> None:
    first = Node(periodic("every 10s"))
    first.sent(at(0))
    another = Node(periodic("every 10s"), progress=first.progress)
    assert another.sent(at(35)) == ["tick 10", "tick 20", "tick 30"]
    assert another.sent(at(7205)) == ["tick 7200"]
    assert (
        "was due at 2026-06-01T12:00:40+00:00, but beat was not running or the clock jumped. Sending it once, for"
        in caplog.text
    )
    assert another.sent(at(7210)) == ["tick 7210"]


def test_run_later_than_catch_up_limit_is_skipped(caplog: pytest.LogCaptureFixture) -> None:
    node = Node(periodic("0 * * * *", catch_up_limit=600), periodic("0 * * * *", "patient"))
    node.sent(at(1))
    assert node.sent(at(3600 + 601)) == ["patient 3600"]
    assert "skipped 1 run(s) due up to 2026-06-01T13:00:00+00:00, later than its catch_up_limit of 600 s" in caplog.text
    assert node.progress["tick"].sent == 0
    assert node.sent(at(7200 + 599)) == ["tick 7200", "patient 7200"]


def test_task_keeps_running_after_clock_is_set_back(caplog: pytest.LogCaptureFixture) -> None:
    node = Node(periodic("every 10s"))
    node.sent(at(3600))
    assert node.sent(at(3610)) == ["tick 3610"]
    assert node.sent(at(3590)) == []  # another node's clock may lag, so sent runs are not repeated
    assert node.sent(at(3611)) == []
    assert "in the future" not in caplog.text
    assert node.sent(at(15)) == []
    assert "its last run, 2026-06-01T13:00:10+00:00, is 0:59:55 in the future" in caplog.text
    assert node.sent(at(20)) == ["tick 20"]


def test_clock_jump_forward_sends_only_the_last_missed_run() -> None:
    node = Node(periodic("every 10s"))
    node.sent(at(0))
    assert node.sent(at(10)) == ["tick 10"]
    assert node.sent(at(3615)) == ["tick 3610"]


def test_changed_schedule_or_time_zone_resets_progress() -> None:
    node = Node(periodic("0 1 * * *"))
    node.sent(at(0))
    assert Node(periodic("0 1 * * *"), progress=node.progress).sent(at(86_400)) == ["tick 46800"]
    assert Node(periodic("0 2 * * *"), progress=node.progress).sent(at(86_400)) == []
    assert Node(periodic("0 1 * * *"), progress=node.progress, zone="Europe/Berlin").sent(at(86_400)) == []


def test_removed_task_is_forgotten_and_never_due_task_is_harmless(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.WARNING)
    before = Node(periodic("every 10s", "old"), periodic("every 10s"))
    before.sent(at(0))
    after = Node(periodic("0 0 30 2 *", "never"), periodic("every 10s"), progress=before.progress)
    assert after.sent(at(10)) == ["tick 10"]
    assert set(after.progress) == {"never", "tick"}
    assert caplog.text == ""


def test_schedule_error_is_logged_once_and_retried(caplog: pytest.LogCaptureFixture) -> None:
    """A Celery project's custom schedule class may do a lookup that fails."""

    class Moody:
        words = "moody"
        fails = True

        def after(self, moment: datetime, zone: tzinfo) -> datetime:
            if self.fails:
                raise LookupError("away")
            return moment + timedelta(seconds=10)

    schedule = Moody()
    node = Node(PeriodicTask("moody", Signature("shop.tick"), schedule, "shop.py:1"), periodic("every 10s"))
    assert [node.sent(at(seconds)) for seconds in (0, 10)] == [[], ["tick 10"]]
    schedule.fails = False
    assert node.sent(at(20)) == ["moody 10", "moody 20", "tick 20"]
    assert caplog.text.count("Periodic task moody: cannot compute the next due time") == 1


class Answers(PolledSchedule):
    """Returns the given answers in order and records each ``last_run`` it receives."""

    def __init__(self, *answers: tuple[bool, float] | Exception) -> None:
        self.answers, self.last_runs = list(answers), []

    def poll(self, last_run: datetime) -> tuple[bool, float]:
        self.last_runs.append((last_run - NOON).total_seconds())
        if isinstance(answer := self.answers.pop(0), Exception):
            raise answer
        return answer


def test_polled_schedule_is_polled_at_requested_times_and_survives_errors() -> None:
    schedule = Answers((False, 9.5), (True, 60), OSError("no database"), (True, float("inf")))
    node = Node(PeriodicTask("own", Signature("shop.tick"), schedule, "shop.py:1"))
    assert [each for second in range(200) for each in node.sent(at(second + 0.01))] == ["own 10", "own 75"]
    assert schedule.last_runs == [0, 0, 10, 10]


def test_a_polled_run_stays_due_until_it_is_sent() -> None:
    node = Node(PeriodicTask("own", Signature("shop.tick"), Answers((True, 3600)), "shop.py:1"))
    node.progress = node.timetable.begin({}, at(0))
    assert len(list(node.timetable.due(node.progress, at(1)))) == 1  # due but not sent, as in a broker outage
    assert node.sent(at(9)) == ["own 1"]
    assert node.sent(at(10)) == []
