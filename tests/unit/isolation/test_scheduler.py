"""The queue for child processes: its order, and what is parked. The clock is fake, and no child is started."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from greenworker.green.backends import get_backend
from greenworker.isolation import scheduler
from greenworker.isolation.placement import ChildLimits, Placement
from greenworker.isolation.profiles import Profile, ProfileFile
from greenworker.isolation.scheduler import CHECK_INTERVAL, MAX_WAIT, ChildScheduler
from greenworker.pool.held import QueueOrder
from tests.support.clocks import FakeClock, FakeTimer


class Task:
    def __init__(self, name: str, queue: str, priority: int | None) -> None:
        self.name, self.child, self.stopping, self.started_at = name, None, None, 0.0
        self.message = SimpleNamespace(task=name, priority=priority)
        self.delivery = SimpleNamespace(queue=queue, size=100)


class Worker:
    """A fake dispatcher with one child."""

    def __init__(self, clock: FakeClock, folder: Path, order: QueueOrder, room: int) -> None:
        self.started: list[Task] = []
        self.parked: list[float] = []
        self.profiles = {
            "heavy": Profile("heavy", "auto", moved=True, known=True, runs=1, blocked=1, seconds=6),
            "spread": Profile("spread", "auto", spread=True, known=True),
        }
        self.deferral_room, self.refresh_prefetch = lambda: room, lambda: None
        self._clock, self._timer = clock, FakeTimer(clock)
        placement = Placement(
            limits=ChildLimits(lambda: 1, 1, may_spread=False),
            profiles=self.profiles,
            file=ProfileFile(folder / "profiles"),
            backend=get_backend("threads"),
            timer=self._timer,
            on_change=lambda: None,
        )
        self.scheduler = ChildScheduler(
            pool=SimpleNamespace(acquire=object),
            placement=placement,
            order=order,
            shared=True,
            waiting_bytes=10**9,
            backend=get_backend("threads"),
            timer=self._timer,
            restart=pytest.fail,
            on_cpu_sample=pytest.fail,
        )
        self.scheduler.dispatcher = self

    def receive(self, count: int = 1, name: str = "heavy", queue: str = "bulk", priority: int | None = None) -> list:
        tasks = [Task(name, queue, priority) for _ in range(count)]
        self.started += filter(self.scheduler.may_start, tasks)
        return tasks

    def resume(self, task: Task, delay: float | None) -> None:
        self.parked.append(delay) if delay else self.started.append(task)

    def finish(self, count: int) -> list[Task]:
        """Finish ``count`` tasks and return those that start next."""
        for _ in range(count):
            self.scheduler.on_release(self.started[-1])
        return self.started[-count:]

    def wait(self, seconds: float) -> None:
        self._clock.advance(seconds)
        self._timer.run_due()


@pytest.fixture
def make_worker(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    clock = FakeClock()
    monkeypatch.setattr(scheduler, "time", clock)
    return lambda room=1_000, **order: Worker(clock, tmp_path, QueueOrder(**order), room)


@pytest.mark.parametrize(
    ("order", "bulk", "urgent"),
    [
        ({}, None, {"priority": 9}),
        ({"lowest_first": True}, 6, {"priority": 0}),
        ({"lowest_first": True, "across_queues": True}, 6, {"queue": "urgent", "priority": 3}),
        ({"strict": ("urgent", "bulk")}, 9, {"queue": "urgent"}),
    ],
)
def test_urgent_tasks_are_next_and_not_parked(make_worker, order: dict, bulk: int | None, urgent: dict) -> None:
    worker = make_worker(**order)
    backlog = worker.receive(60, priority=bulk)
    tasks = worker.receive(2, **urgent)
    worker.wait(MAX_WAIT)
    assert worker.parked
    assert worker.finish(3) == [*tasks, backlog[1]]


def test_queues_are_served_round_robin(make_worker) -> None:
    worker = make_worker()
    worker.receive(60, priority=9)
    worker.receive(2, queue="other")
    assert [task.delivery.queue for task in worker.finish(5)] == ["bulk", "other", "bulk", "other", "bulk"]


def test_one_slow_run_parks_nothing(make_worker) -> None:
    worker = make_worker()
    tasks = worker.receive(200)
    worker.wait(6)
    worker.finish(199)
    assert worker.started == tasks and not worker.parked


@pytest.mark.parametrize(("room", "after", "longest"), [(1_000, 25, 25), (10, 2 * CHECK_INTERVAL, MAX_WAIT / 2)])
def test_a_long_backlog_is_parked_for_no_longer_than_it_has_lasted(make_worker, room, after, longest) -> None:
    worker = make_worker(room)
    worker.receive(200)
    worker.wait(after)
    assert len(worker.parked) > 180 and max(worker.parked) <= longest


def test_spread_tasks_are_not_parked_and_add_no_prefetch(make_worker) -> None:
    worker = make_worker(room=10)
    worker.receive(50, "spread")
    worker.wait(MAX_WAIT)
    assert (worker.parked, worker.scheduler.extra_prefetch(), worker.scheduler.spread_waiting()) == ([], 0, 49)
    worker.profiles["spread"].spread = False
    worker.wait(1)
    assert (len(worker.started), worker.scheduler.spread_waiting()) == (50, 0)


def test_spread_tasks_run_green_rather_than_wait_behind_long_ones(make_worker) -> None:
    worker = make_worker()
    worker.receive()
    (task,) = worker.receive(1, "spread")
    assert task in worker.started and task.child is None
