"""Who gets a child process. No child is started."""

from __future__ import annotations

import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from greenworker.green.backends import get_backend
from greenworker.isolation.placement import ChildLimits, Placement
from greenworker.isolation.profiles import Profile, ProfileFile
from greenworker.scheduling.gates.child import ChildGate
from greenworker.scheduling.pacer import Batch
from greenworker.scheduling.waits import CHILD, LOOP, SPARE_CORE
from tests.support.clocks import FakeClock, FakeTimer


class Task:
    child = stopping = None

    def __init__(self, name: str) -> None:
        self.name = name
        self.message = SimpleNamespace(task=name)


@pytest.fixture
def gate(tmp_path: Path) -> ChildGate:
    return make_gate(tmp_path, ChildLimits(lambda: 1, 1, may_spread=False))


def make_gate(tmp_path: Path, limits: ChildLimits) -> ChildGate:
    profiles = {
        "heavy": Profile("heavy", "auto", moved=True, known=True, runs=1, blocked=1, seconds=6),
        "spread": Profile("spread", "auto", spread=True, known=True),
        "new": Profile("new", "auto"),
        "light": Profile("light", "auto", known=True),
    }
    placement = Placement(
        limits=limits,
        profiles=profiles,
        file=ProfileFile(tmp_path / "profiles"),
        backend=get_backend("threads"),
        timer=FakeTimer(FakeClock()),
    )
    pool = SimpleNamespace(acquire=object)
    return ChildGate(pool=pool, placement=placement, statistics=None, may_spread=False, timer=None, restart=pytest.fail)


def ask(gate: ChildGate, task: Task, batch: Batch | None = None) -> object:
    return gate.acquire(task, None, batch or Batch(time.monotonic()))


def test_a_reserved_child_is_free_again_if_a_later_gate_objects(gate: ChildGate) -> None:
    first, second = Task("heavy"), Task("heavy")
    assert [ask(gate, each) for each in (first, first, second)] == [None, None, CHILD]
    gate.on_wait(first)
    assert ask(gate, second) is None
    assert gate.may_start(second) and second.child is not None


def test_a_free_child_is_kept_for_a_more_urgent_task_that_waits(gate: ChildGate) -> None:
    batch = Batch(time.monotonic())
    batch.lacks_child = True
    assert ask(gate, Task("heavy"), batch) is CHILD
    assert ask(gate, Task("light"), batch) is None


def test_spread_tasks_wait_for_each_other_until_they_move_back(gate: ChildGate) -> None:
    first, second = Task("spread"), Task("spread")
    assert [ask(gate, first), ask(gate, second)] == [None, SPARE_CORE]
    gate.placement.profiles["spread"].spread = False
    assert ask(gate, second) is None


def test_spread_tasks_run_green_rather_than_wait_behind_long_ones(gate: ChildGate) -> None:
    task = Task("spread")
    assert [ask(gate, Task("heavy")), ask(gate, task)] == [None, None]
    assert gate.may_start(task) and task.child is None


def test_a_task_whose_name_has_moved_since_the_gate_goes_back(gate: ChildGate) -> None:
    task = Task("light")
    assert ask(gate, task) is None
    gate.placement.profiles["light"] = gate.placement.profiles["heavy"]
    assert not gate.may_start(task)


@pytest.mark.parametrize(("name", "wait"), [("heavy", CHILD), ("new", LOOP)])
def test_no_estimate_holds_a_task_below_the_baseline(tmp_path: Path, name: str, wait: object) -> None:
    gate = make_gate(tmp_path, ChildLimits(lambda: 8, 1, may_spread=False, baseline=6))
    for _ in range(6):
        task = Task(name)
        assert ask(gate, task) is None
        gate.on_start(task, None, None)
    assert ask(gate, Task(name)) is wait


@pytest.mark.parametrize(("cpus", "baseline", "children"), [(1, 6, 6), (4, 2, 4)])
def test_spread_tasks_get_preforks_children_or_one_per_cpu(tmp_path: Path, cpus, baseline, children) -> None:
    gate = make_gate(tmp_path, ChildLimits(lambda: 8, cpus, may_spread=False, baseline=baseline))
    assert [ask(gate, Task("spread")) for _ in range(children + 1)] == [None] * children + [SPARE_CORE]
