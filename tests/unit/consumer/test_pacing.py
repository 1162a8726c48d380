"""The paced prefetch, in a simulated worker with a fake clock."""

from __future__ import annotations

import heapq
import math
import random
from collections.abc import Callable

import pytest

from greenworker.consumer.pacing import MIN_AHEAD, MIN_PULLED, Load, OrderedPacer, PrefetchPacer

ROUND_TRIP = 0.01  # seconds; one step of the simulation

each_ack = pytest.mark.parametrize("late", [True, False], ids=["late", "early"])


class Simulation:
    """A worker and its queue. The pacer is updated only when the loop would be awake."""

    def __init__(self, late: bool, seconds: Callable[[], float], slots: int = 1_000) -> None:
        self.late, self.seconds, self.slots = late, seconds, slots
        self.pacer = PrefetchPacer(slots)
        self.queued = 10**9
        self.starts_per_step = slots
        self.now = self.wake_at = self.due_at = 0.0
        self.waiting = self.finished = self.changes = 0
        self.ends: list[float] = []

    @property
    def running(self) -> int:
        return len(self.ends)

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / ROUND_TRIP)):
            self.step()

    def step(self) -> None:
        self.now += ROUND_TRIP
        before = self.finished
        while self.ends and self.ends[0] <= self.now:
            heapq.heappop(self.ends)
            self.finished += 1
        taken = max(0, min(self.queued, self.pacer.count - self.waiting - self.late * self.running))
        self.queued -= taken
        self.waiting += taken
        starts = min(self.waiting, self.slots - self.running, self.starts_per_step)
        self.waiting -= starts
        for _ in range(starts):
            heapq.heappush(self.ends, self.now + self.seconds())
        if taken or (self.finished > before if self.late else starts):
            self.wake_at = self.due_at
        if self.now >= self.wake_at:
            unacked = self.running if self.late else starts
            load = Load(self.slots, self.running, self.waiting, unacked, self.finished + self.running, self.finished)
            count = self.pacer.count
            self.wake_at = self.now + self.pacer.update(self.now, load, 2 * self.slots)
            self.due_at = self.now + self.pacer.interval
            self.changes += count != self.pacer.count
            assert 1 <= self.pacer.count <= 2 * self.slots


@each_ack
@pytest.mark.parametrize("slots", [200, 1_000, 10_000])
def test_waiting_tasks_fill_pool_quickly_with_little_extra_prefetch(late: bool, slots: int) -> None:
    worker = Simulation(late, lambda: math.inf, slots)
    worker.run(0.25)
    assert worker.running == slots
    worker.run(20.0)
    assert worker.waiting <= max(100, slots // 10)
    assert worker.changes <= 5


@each_ack
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("mean", [5.0, 60.0])
def test_a_full_pool_holds_about_two_seconds_of_work(late: bool, seed: int, mean: float) -> None:
    chance = random.Random(seed)
    worker = Simulation(late, lambda: chance.expovariate(1 / mean))
    worker.run(1.0)
    for _ in range(60):
        worker.run(1.0)
        assert worker.running == worker.slots
        assert worker.waiting <= max(100, 3.5 * worker.slots / mean)
    assert worker.waiting >= 1.5 * worker.slots / mean
    assert worker.changes <= 12


@each_ack
def test_burst_of_fast_tasks_quickly_reaches_full_prefetch(late: bool) -> None:
    worker = Simulation(late, lambda: 0.0)
    worker.run(0.2)
    assert worker.pacer.count == 2_000


@each_ack
def test_prefetch_shrinks_when_worker_slows_down_and_idles(late: bool) -> None:
    worker = Simulation(late, lambda: 0.0)
    worker.run(0.5)
    worker.starts_per_step = 1  # its CPU allows 100 tasks a second
    worker.run(30.0)
    assert 200 <= worker.waiting <= 400
    worker.queued = 0
    worker.run(25.0)
    assert worker.pacer.count < 2 * MIN_AHEAD


def test_pool_fills_when_task_starts_do_not_wake_the_loop() -> None:
    worker = Simulation(True, lambda: math.inf)
    worker.starts_per_step = 10
    worker.run(1.1)
    assert worker.running == worker.slots


@each_ack
def test_a_pacer_that_pulls_takes_few_tasks_that_cannot_start(late: bool) -> None:
    worker = Simulation(late, lambda: math.inf)
    worker.pacer = PrefetchPacer(1_000, pulls=True)
    worker.starts_per_step = 2
    worker.step()
    worker.starts_per_step = 0
    worker.run(10)
    assert worker.waiting <= 2 * MIN_PULLED


@each_ack
def test_a_pacer_that_pulls_fills_a_large_pool_quickly(late: bool) -> None:
    worker = Simulation(late, lambda: math.inf, 10_000)
    worker.pacer = PrefetchPacer(10_000, pulls=True)
    worker.run(0.35)
    assert worker.running == 10_000


def test_without_look_ahead_prefetch_covers_only_the_slots() -> None:
    pacer = PrefetchPacer(4, looks_ahead=False)
    for second in range(20):
        pacer.update(second, Load(4, running=4, waiting=1, finished=1_000 * second), 4)
        assert pacer.count == 1
    pacer.update(20, Load(4, running=2, unacked=2), 4)
    assert pacer.count == 4


@each_ack
@pytest.mark.parametrize("shrink_delay", [0.0, 1.0])
def test_one_of_several_processes_fills_its_pool_and_holds_little_more(late: bool, shrink_delay: float) -> None:
    dice = random.Random(0)
    worker = Simulation(late, lambda: dice.uniform(0.5, 1.5), slots=200)
    worker.pacer = OrderedPacer(200, shrink_delay)
    worker.run(0.25)
    assert worker.running == 200
    worker.run(3)
    samples = [(worker.step(), worker.running, worker.waiting) for _ in range(1_000)]
    assert min(running for _, running, _ in samples) >= 195
    assert max(waiting for _, _, waiting in samples) <= 60
    if shrink_delay:
        assert worker.changes <= 3 * worker.now


@each_ack
def test_one_of_several_processes_takes_many_quick_tasks_in_a_round_trip(late: bool) -> None:
    worker = Simulation(late, lambda: 0.0)
    worker.pacer = OrderedPacer(1_000, 0.0)
    worker.run(1)
    assert worker.finished > 0.8 * 1_000 / ROUND_TRIP
