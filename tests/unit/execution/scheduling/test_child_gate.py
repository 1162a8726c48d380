"""Who gets a child process. No child is started."""

from __future__ import annotations

import threading
import time
from types import SimpleNamespace

import pytest

from greenworker.execution.scheduling.gates.child import MEASURE_INTERVAL, RESTART_DELAY, START_RETRY_DELAY, ChildGate
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.waits import CHILD
from tests.support.clocks import FakeClock, FakeTimer


class Task:
    child = stopping = None

    def __init__(self, name: str = "heavy") -> None:
        self.name = name


class Bench:
    """A gate for the tasks ``heavy`` and ``rare``. This stands in for its pool and its allowance."""

    def __init__(self) -> None:
        self.allowed, self.measurements, self.restarts = 1, 0, 0
        self.error: OSError | None = None
        self.server = SimpleNamespace(failure=None)
        self.clock = FakeClock()
        self.timer = FakeTimer(self.clock)
        self.gate = ChildGate(
            names={"heavy", "rare"},
            pool=self,
            allowance=self,
            timer=self.timer,
            restart=self.restart,
        )

    def acquire(self, preferred: object = None) -> SimpleNamespace:
        if self.error is not None:
            raise self.error
        return SimpleNamespace()

    def children(self) -> int:
        return self.allowed

    def update(self, now: float) -> None:
        self.measurements += 1

    def restart(self) -> None:
        self.restarts += 1

    def ask(self, task: Task, *, after: float = 0.0) -> object:
        return self.gate.acquire(task, None, Batch(time.monotonic() + after))

    def wait(self, seconds: float) -> None:
        self.clock.advance(seconds)
        self.timer.run_due()


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_a_reserved_child_is_free_again_if_a_later_gate_objects(bench: Bench) -> None:
    first, second = Task(), Task()
    assert [bench.ask(each) for each in (first, first, second)] == [None, None, CHILD]
    bench.gate.on_wait(first)
    assert bench.ask(second) is None
    assert bench.gate.may_start(second) and second.child is not None


def test_a_free_child_is_kept_for_a_more_urgent_task_that_waits(bench: Bench) -> None:
    first, batch = Task(), Batch(time.monotonic())
    assert [bench.gate.acquire(each, None, batch) for each in (first, Task())] == [None, CHILD]
    bench.gate.on_release(first)
    assert bench.gate.acquire(Task(), None, batch) is CHILD
    assert bench.ask(Task()) is None


def test_no_name_gets_a_child_beyond_the_allowance(bench: Bench) -> None:
    bench.allowed = 2
    assert [bench.ask(Task(name)) for name in ("heavy", "heavy", "heavy", "rare")] == [None, None, CHILD, CHILD]
    bench.allowed = 3
    assert [bench.ask(Task("rare")) for _ in range(2)] == [None, CHILD]


def test_only_a_green_task_starts_without_a_reserved_child(bench: Bench) -> None:
    green = Task("light")
    assert bench.gate.may_start(green) and green.child is None
    assert not bench.gate.may_start(Task())


def test_tasks_wait_for_the_next_attempt_if_no_child_can_start(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    task, bench.error = Task(), OSError("out of memory")
    assert bench.ask(task) is None
    assert not bench.gate.may_start(task)
    assert "Cannot start a child process: out of memory" in caplog.text
    assert [bench.ask(task, after=seconds) for seconds in (0, START_RETRY_DELAY)] == [CHILD, None]
    bench.wait(RESTART_DELAY)
    assert not bench.restarts


def test_the_worker_restarts_if_its_fork_server_has_died(bench: Bench) -> None:
    task, bench.error, bench.server.failure = Task(), OSError("it was killed"), "it was killed"
    bench.ask(task)
    assert not bench.gate.may_start(task)
    bench.wait(RESTART_DELAY)
    assert bench.restarts == 1


def test_memory_is_measured_only_while_children_run_tasks(bench: Bench) -> None:
    task = Task()
    bench.ask(task)
    bench.gate.may_start(task)
    for _ in range(2):
        bench.wait(MEASURE_INTERVAL)
    bench.gate.on_release(task)
    for _ in range(5):
        bench.wait(MEASURE_INTERVAL)
    assert bench.measurements == 3


def test_a_batch_and_a_task_never_share_the_last_child(bench: Bench) -> None:
    bench.release = lambda child: None
    bench.is_exceeded = False
    bench.acquire = lambda preferred=None: SimpleNamespace(retired=False)
    closing, task = threading.Event(), Task()
    with bench.gate.borrow("heavy", closing) as child:
        assert child is not None
        assert bench.ask(task) == CHILD
    assert bench.ask(task) is None
    closing.wait = lambda seconds: closing.set()  # the worker stops while the batch waits
    with bench.gate.borrow("heavy", closing) as child:
        assert child is None
