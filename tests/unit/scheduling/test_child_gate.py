"""Who gets a child process. No child is started."""

from __future__ import annotations

import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from greenworker.isolation.children.limits import ChildLimits
from greenworker.isolation.children.sizes import ChildSizes
from greenworker.isolation.placement.verdicts import Cause

from greenworker.isolation.children.channel import Usage
from greenworker.scheduling.gates.child import ChildGate
from greenworker.scheduling.pacer import Batch
from greenworker.scheduling.waits import CHILD, HEAD_START
from tests.support.clocks import FakeClock, FakeTimer
from tests.support.execution.placement import make_placement


class Task:
    child = run = stopping = None

    def __init__(self, name: str) -> None:
        self.name = name
        self.message = SimpleNamespace(task=name, parent_id=None)
        self.id = name


@pytest.fixture
def gate(tmp_path: Path) -> ChildGate:
    return make_gate(tmp_path, ChildLimits(lambda: 1, 1))


def make_gate(tmp_path: Path, limits: ChildLimits) -> ChildGate:
    causes = {"heavy": Cause.BLOCKS, "parent": Cause.NEW, "light": Cause.EXAMINED, "set": Cause.SETTING}
    causes |= {f"rare{number}": Cause.NEW for number in range(9)}
    statistics = SimpleNamespace(by_name={name: SimpleNamespace(awaits_results=name == "parent") for name in causes})
    placement = make_placement(causes, limits, tmp_path, FakeTimer(FakeClock()), is_prefork=True)
    pool = SimpleNamespace(acquire=lambda: SimpleNamespace(is_enlarged=False))
    return ChildGate(pool=pool, placement=placement, statistics=statistics, timer=None, restart=pytest.fail)


def ask(gate: ChildGate, task: Task, batch: Batch | None = None) -> object:
    return gate.acquire(task, SimpleNamespace(waiting=1), batch or Batch(time.monotonic()))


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


def test_a_task_whose_name_has_moved_since_the_gate_goes_back(gate: ChildGate) -> None:
    task = Task("light")
    assert ask(gate, task) is None
    gate.placement.table.propose(gate.placement.table.profiles["light"], Cause.BLOCKS)
    assert not gate.may_start(task)


@pytest.mark.parametrize(("usual", "age", "answer"), [(20, 18, CHILD), (20, 5, None), (20, 30, None), (1, 1, None)])
def test_the_last_long_task_waits_only_for_an_examiner_that_is_about_to_finish(tmp_path, usual, age, answer):
    gate = make_gate(tmp_path, ChildLimits(lambda: 8, 8, baseline=8))
    profile = gate.placement.table.profiles["parent"]
    profile.failures.longest_success = usual
    profile.examination.begin(SimpleNamespace(has_job=True, examines=True, job_started_at=time.monotonic() - age))
    assert ask(gate, Task("parent")) is answer


def test_no_estimate_holds_a_task_below_the_baseline(tmp_path: Path) -> None:
    gate = make_gate(tmp_path, ChildLimits(lambda: 8, 1, baseline=6))
    assert [ask(gate, Task("heavy")) for _ in range(7)] == [None] * 6 + [CHILD]


def test_without_flags_only_a_setting_gets_a_name_more_children_than_prefork(tmp_path: Path) -> None:
    gate = make_gate(tmp_path, ChildLimits(lambda: 8, 8, baseline=2, keeps_to_baseline=True))
    answers = [ask(gate, Task(name)) for name in ("heavy", "heavy", "heavy", "set", "set")]
    assert answers == [None, None, CHILD, None, None]


def test_name_with_nothing_running_gets_one_extra_child_which_the_others_do_not_lose(tmp_path: Path) -> None:
    gate = make_gate(tmp_path, ChildLimits(lambda: 8, 8, baseline=2, keeps_to_baseline=True))
    batch = Batch(time.monotonic())
    first = Task("heavy")
    tasks = [first, Task("heavy"), Task("heavy"), Task("rare0"), Task("rare0")]
    assert [ask(gate, each, batch) for each in tasks] == [None, None, CHILD, None, CHILD]
    gate.on_release(first)
    assert ask(gate, Task("heavy")) is None


@pytest.mark.parametrize(
    ("children", "cpus", "sizes", "started"), [(32, 32, None, 8), (3, 32, None, 3), (8, 2, None, 3), (8, 8, 2, 2)]
)
def test_extra_children_are_bounded(tmp_path, children, cpus, sizes, started):
    limits = ChildLimits(lambda: children, cpus, baseline=2, sizes=sizes and ChildSizes(sizes), keeps_to_baseline=True)
    gate = make_gate(tmp_path, limits)
    assert [ask(gate, Task(f"rare{number}")) for number in range(9)].count(None) == started


@pytest.mark.parametrize(("seconds", "answer"), [(0.1, None), (30, CHILD)])
def test_only_a_brief_task_computes_beside_busy_cpus(tmp_path, seconds, answer):
    gate = make_gate(tmp_path, ChildLimits(lambda: 8, 2, baseline=2, keeps_to_baseline=True))
    gate.placement.table.profiles["rare0"].in_children.add(Usage(seconds, seconds), is_warm=True)
    assert [ask(gate, Task(name)) for name in ("heavy", "heavy", "rare0")] == [None, None, answer]


def test_task_that_all_children_may_wait_for_gets_one_beyond_the_limit(gate: ChildGate) -> None:
    assert [ask(gate, Task(name)) for name in ("parent", "parent", "heavy", "heavy")] == [None, CHILD, None, CHILD]


def test_first_green_run_has_a_head_start(gate: ChildGate) -> None:
    stats = SimpleNamespace(waiting=2, held_by=lambda now: None)
    gate.on_start(Task("light"), stats, Batch(time.monotonic()))
    now = time.monotonic()
    assert [ask(gate, Task("light"), Batch(now + age)) for age in (-0.1, 1)] == [HEAD_START, None]
