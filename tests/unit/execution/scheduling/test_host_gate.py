"""The gate for hosts in a simulated worker, whose tasks load for some time and then make one call."""

import heapq
import itertools
import random
from collections import deque
from types import SimpleNamespace

import pytest

from greenworker.broker.limits.calls.backlog import CallBacklog
from greenworker.broker.limits.calls.rules import HostRules
from greenworker.execution.scheduling.gates.hosts import HostGate
from greenworker.execution.scheduling.pacer import CHECK_INTERVAL, Batch
from greenworker.execution.scheduling.stats import TaskStats
from greenworker.settings.named import HostSettings


class Simulation:
    """``waits`` has how long each call has waited, and ``started`` when each task did."""

    def __init__(self, max_running, slots=1_000, section="api.test", sharers=1):
        rules = HostRules({section: HostSettings(max_running=max_running)})
        self.limit = rules.find("api.test:443")
        self.calls = CallBacklog(rules.named_limits())
        self.stats = TaskStats("shop.sync")
        self.slots = slots
        statistics = SimpleNamespace(by_name={})
        self.gate = HostGate(self.calls, lambda scope: sharers, lambda name: slots, statistics, lambda: None)
        self.now = 100.0
        self.dice = random.Random(1)
        self.events = []
        self.numbers = itertools.count()
        self.line = deque()
        self.max_waiting = 0
        self.in_calls = 0

    def run(self, count, load, call, share_calling=1.0):
        """Work off a backlog."""
        self.waits, self.started, self.turns = [], [], []
        while len(self.started) < count or self.events:
            batch = Batch(self.now)
            while len(self.started) < count and self.stats.running < self.slots:
                if self.gate.acquire(None, self.stats, batch) is not None:
                    break
                self.gate.on_start(None, self.stats, batch)
                self.stats.running += 1
                self.started.append(self.now)
                self.after(load, self.ask if self.dice.random() < share_calling else self.end, call)
            self.advance()
        return self

    def advance(self):
        self.now += CHECK_INTERVAL
        if self.events and self.events[0][0] <= self.now:
            self.now, _, step, call = heapq.heappop(self.events)
            step(call)
        while self.line and self.in_calls < self.limit.max_running:
            asked_at, call = self.line.popleft()
            self.calls.note_wait(self.stats.name, self.now - asked_at, self.now)
            self.calls.change(self.stats.name, self.limit, -1)
            self.in_calls += 1
            self.waits.append(self.now - asked_at)
            self.turns.append(self.now)
            self.after(call, self.end_call, call)
        self.max_waiting = max(self.max_waiting, len(self.line))
        self.calls.notify()

    def after(self, seconds, step, call):
        heapq.heappush(self.events, (self.now + seconds * self.dice.uniform(0.9, 1.1), next(self.numbers), step, call))

    def ask(self, call):
        self.calls.change(self.stats.name, self.limit, +1)
        self.line.append((self.now, call))

    def end_call(self, call):
        self.in_calls -= 1
        self.end(call)

    def end(self, call):
        self.stats.running -= 1
        self.stats.ended += 1

    def use(self, call):
        """Return the share of the limit that the second half of the backlog has used."""
        later = self.turns[len(self.turns) // 2 :]
        return (len(later) - 1) * call / self.limit.max_running / (later[-1] - later[0])


@pytest.mark.parametrize("load", [0, 0.05, 0.3, 1])
@pytest.mark.parametrize(("max_running", "call"), [(1, 0.5), (4, 0.02), (4, 2), (30, 0.5), (30, 20)])
def test_the_first_backlog_keeps_the_host_busy_and_no_call_waits_long(max_running, call, load):
    count = max(300, int(30 * max_running / call))
    simulation = Simulation(max_running).run(count, load, call)
    assert simulation.use(call) > 0.9
    assert max(simulation.waits) < max(2.2 * call, 4.0)


def test_two_seconds_of_work_before_a_quick_call_do_not_leave_the_host_idle():
    assert Simulation(4).run(6_000, 2, 0.1).use(0.1) > 0.85


def test_no_more_calls_wait_than_it_takes_to_keep_the_host_busy():
    assert max(Simulation(1).run(100, 0, 0.3).waits) < 0.7


@pytest.mark.parametrize(("sharers", "share"), [(1, 30), (2, 15), (3, 10)])
def test_processes_that_share_a_limit_divide_the_calls_that_may_wait(sharers, share):
    assert share <= Simulation(30, sharers=sharers).run(300, 0, 20).max_waiting <= share + 2


def test_a_backlog_after_a_quiet_time_starts_as_slowly():
    simulation = Simulation(4).run(3_000, 0.3, 0.02)
    simulation.now += 60
    assert max(simulation.run(300, 0.3, 2).waits) < 4.4


def test_a_task_without_a_call_does_not_end_the_care_for_its_name():
    simulation = Simulation(4).run(1, 0.1, 1, share_calling=0)
    simulation.now += 5
    assert max(simulation.run(200, 0.5, 1).waits) < 4.0


def test_a_name_that_calls_no_such_host_is_slowed_once_for_three_seconds_at_most():
    simulation = Simulation(4)
    began = simulation.now
    assert simulation.run(500, 30, 1, share_calling=0).started[-1] - began < 3.1
    began = simulation.now
    assert simulation.run(500, 30, 1, share_calling=0).started[-1] == began


def test_quick_tasks_reach_all_slots_at_once():
    simulation = Simulation(4)
    began = simulation.now
    assert simulation.run(5_000, 0.05, 1, share_calling=0).started[-1] - began < 1


def test_long_tasks_that_seldom_call_reach_all_slots():
    simulation = Simulation(4).run(5, 0, 1)
    simulation.now += 60
    began = simulation.now
    assert simulation.run(500, 10, 1, share_calling=0.01).started[-1] - began < 12


def test_a_section_with_a_wildcard_slows_nothing():
    simulation = Simulation(4, section="*")
    began = simulation.now
    assert simulation.run(500, 0.3, 1).started[-1] == began
