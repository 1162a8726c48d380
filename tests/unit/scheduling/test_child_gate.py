"""Who gets a child process. No child is started."""

from __future__ import annotations

import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from greenworker.green.backends import get_backend
from greenworker.isolation.placement.candidates import Candidates
from greenworker.isolation.placement.evidence import ChildLimits, Placement
from greenworker.isolation.placement.table import Project, VerdictTable
from greenworker.isolation.placement.verdict_file import VerdictFile
from greenworker.isolation.placement.verdicts import Cause, Verdict
from greenworker.scheduling.gates.child import ChildGate
from greenworker.scheduling.pacer import Batch
from greenworker.scheduling.waits import CHILD
from greenworker.sharing.hazards import Hazards
from tests.support.clocks import FakeClock, FakeTimer


class Task:
    child = run = stopping = None

    def __init__(self, name: str, parent: Task | None = None) -> None:
        self.name = name
        self.id = object()
        self.started_at = time.monotonic()
        self.message = SimpleNamespace(task=name, parent_id=parent and parent.id)


@pytest.fixture
def gate(tmp_path: Path) -> ChildGate:
    return make_gate(tmp_path, ChildLimits(lambda: 1, 1))


def make_gate(tmp_path: Path, limits: ChildLimits) -> ChildGate:
    causes = {"heavy": Cause.BLOCKS, "parent": Cause.NEW, "light": Cause.EXAMINED, "set": Cause.SETTING}
    verdicts = {name: Verdict(cause) for name, cause in causes.items()}
    table = VerdictTable(verdicts, Project(is_prefork=True), VerdictFile(tmp_path, "key"), Hazards())
    statistics = SimpleNamespace(by_name={name: SimpleNamespace(awaits_results=name == "parent") for name in causes})
    placement = Placement(
        limits=limits,
        table=table,
        candidates=Candidates(table, 1, None),
        backend=get_backend("threads"),
        timer=FakeTimer(FakeClock()),
    )
    pool = SimpleNamespace(acquire=lambda preferred: SimpleNamespace())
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


def test_without_flags_only_a_setting_gets_more_children_than_prefork(tmp_path: Path) -> None:
    gate = make_gate(tmp_path, ChildLimits(lambda: 8, 8, baseline=2, keeps_to_baseline=True))
    assert [ask(gate, Task(name)) for name in ("heavy", "parent", "heavy", "set")] == [None, None, CHILD, None]


def test_task_that_all_children_may_wait_for_gets_another(gate: ChildGate) -> None:
    assert [ask(gate, Task(name)) for name in ("parent", "parent", "heavy", "heavy")] == [None, CHILD, None, CHILD]


def test_subtasks_of_subtasks_get_a_limited_number_of_children(gate: ChildGate) -> None:
    first = Task("parent")
    second = Task("parent", first)
    assert [ask(gate, each) for each in (first, second, Task("parent", second))] == [None, None, CHILD]
