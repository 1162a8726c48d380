"""Shutdown: its order, the count of requeued tasks, escalation from warm to cold, and the guardian's deadline."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable

import pytest

from greenworker.execution.ledger import Ledger
from greenworker.execution.outcome import Requeued
from greenworker.execution.request import Request, Stage
from greenworker.worker import shutdown as module
from greenworker.worker.process.signals import ShutdownMode
from greenworker.worker.shutdown import HANG_TIMEOUT, Shutdown
from tests.support.execution.fakes import make_request

WAIT = 10.0


class ShutdownBench:
    """Acts as the consumer and the dispatcher, with a real ledger."""

    def __init__(self, timeout: float, *, waits_for_project: bool = False) -> None:
        self.calls: list[str] = []
        self.ledger = Ledger()
        self.source = None
        self.stopped = threading.Event()
        self.closed = threading.Event()
        self.on_close: Callable[[], None] = self.closed.set
        self.on_put_back: Callable[[], None] = lambda: None
        self.on_abandon: Callable[[], None] = lambda: None
        self.allowed: list[float] = []
        self.steps_closed = 0
        self.shutdown = Shutdown(
            self,  # type: ignore[arg-type]
            self,  # type: ignore[arg-type]
            self.ledger,
            timeout=timeout,
            waits_for_project=waits_for_project,
            exit_within=self.allowed.append,
            close_steps=self.close_steps,
        )

    def receive(self, task_id: str) -> Request:
        request = make_request(task_id=task_id)
        self.ledger.add(request)
        return request

    def wait(self) -> list[str]:
        assert self.stopped.wait(WAIT), self.calls
        return self.calls

    def close_steps(self) -> None:
        assert self.calls == ["close"], "the steps close before anything is waited for"
        self.steps_closed += 1

    # --- the consumer

    def close(self) -> None:
        self.calls.append("close")
        self.on_close()

    def stop(self) -> None:
        self.calls.append("stop")
        self.stopped.set()

    # --- the dispatcher

    def drain(self) -> None:
        pass

    def requeue(self) -> int:
        self.calls.append("put back")
        running = len(self.ledger)
        self.on_put_back()
        return running

    def abandon(self) -> int:
        self.calls.append("abandon")
        running = len(self.ledger)
        self.on_abandon()
        return running


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "INTERRUPT_TIMEOUT", 0.05)
    monkeypatch.setattr(module, "SETTLE_TIMEOUT", 0.05)


def test_idle_worker_closes_then_stops() -> None:
    bench = ShutdownBench(WAIT)
    bench.shutdown.request(ShutdownMode.WARM)
    assert bench.wait() == ["close", "stop"]
    assert (bench.shutdown.begun, bench.shutdown.requeued, bench.steps_closed) == (True, 0, 1)


def test_warm_shutdown_waits_for_running_task() -> None:
    bench = ShutdownBench(WAIT)
    request = bench.receive("one")
    bench.shutdown.request(ShutdownMode.WARM)
    assert bench.closed.wait(WAIT)
    assert not bench.stopped.wait(0.05), "it stopped under a running task"
    bench.ledger.remove(request)
    assert bench.wait() == ["close", "stop"]
    assert bench.shutdown.requeued == 0


def test_warm_shutdown_logs_task_count_and_how_to_force(caplog: pytest.LogCaptureFixture) -> None:
    bench = ShutdownBench(30.0)
    requests = [bench.receive("one"), bench.receive("two"), bench.receive("three")]
    requests[0].stage = requests[1].stage = Stage.RUNNING
    bench.shutdown.request(ShutdownMode.WARM)
    assert "waiting up to 30 s for running tasks (2). Press Ctrl-C again to interrupt" in caplog.text
    for request in requests:
        bench.ledger.remove(request)
    bench.wait()


def test_warm_shutdown_waits_for_messages_received_before_close() -> None:
    bench = ShutdownBench(WAIT)
    closing = threading.Event()
    bench.on_close = closing.set
    bench.shutdown.request(ShutdownMode.WARM)
    assert closing.wait(WAIT)
    assert not bench.stopped.wait(0.05), "it stopped before the loop had closed"
    request = bench.receive("it came in the loop's last turn")
    bench.closed.set()
    assert not bench.stopped.wait(0.05), "it stopped under what came last"
    bench.ledger.remove(request)
    assert bench.wait() == ["close", "stop"]


def test_a_task_that_blocks_the_loop_expires_with_the_timeout() -> None:
    """Only the guardian has received the signals: the shutdown's own thread never runs."""
    bench = ShutdownBench(3_600.0)
    shutdown, acked, other = bench.shutdown, bench.receive("acked"), bench.receive("other")
    acked.stage = other.stage = Stage.RUNNING
    acked.delivery.ack()
    assert [shutdown.expire(each) for each in (other, acked, None)] == [False, False, False]
    shutdown.start_deadline(ShutdownMode.WARM)
    assert shutdown.begun
    assert [shutdown.expire(each) for each in (other, acked, None)] == [False, False, False]
    shutdown.start_deadline(ShutdownMode.COLD)
    assert [shutdown.expire(each) for each in (other, acked, None)] == [True, True, True]
    assert (other.stopping, acked.stopping, shutdown.requeued) == (Requeued(), Requeued(), 2)
    assert shutdown.summary() == "1 running task(s) requeued, and 1 lost because they were acked early"


@pytest.mark.parametrize("running", [True, False])
def test_cold_shutdown_waits_for_messages_received_before_close(running: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop may be blocked by a task or busy dispatching, and its last message may be moving to another queue."""
    monkeypatch.setattr(module, "SETTLE_TIMEOUT", WAIT)
    bench = ShutdownBench(1_000.0)
    bench.on_close = lambda: None
    if running:
        request = bench.receive("one")
        bench.on_put_back = lambda: bench.ledger.remove(request)
    bench.shutdown.request(ShutdownMode.COLD)
    assert not bench.stopped.wait(0.3), "it stopped before the loop had closed"
    parked = bench.receive("it came in the loop's last turn")
    bench.closed.set()
    assert not bench.stopped.wait(0.1), "it stopped under what came last"
    bench.ledger.remove(parked)
    assert bench.wait() == ["close", *["put back"] * running, "stop"]


def test_shutdown_times_out_if_loop_does_not_close() -> None:
    """A task may block the loop, or a step may hang."""
    bench = ShutdownBench(0.05)
    bench.on_close = lambda: None
    bench.shutdown.request(ShutdownMode.WARM)
    assert bench.wait() == ["close", "stop"]


def test_tasks_running_past_timeout_are_requeued() -> None:
    bench = ShutdownBench(0.05)
    requests = [bench.receive("one"), bench.receive("two")]
    bench.on_put_back = lambda: [bench.ledger.remove(request) for request in requests] and None
    bench.shutdown.request(ShutdownMode.WARM)
    assert bench.wait() == ["close", "put back", "stop"]
    assert bench.shutdown.requeued == 2


def test_task_that_swallows_interrupt_is_abandoned(caplog: pytest.LogCaptureFixture) -> None:
    bench = ShutdownBench(0.0)
    request = bench.receive("one")
    bench.on_abandon = lambda: bench.ledger.remove(request)
    bench.shutdown.request(ShutdownMode.WARM)
    assert bench.wait() == ["close", "put back", "abandon", "stop"]
    assert "1 task(s) did not stop" in caplog.text


def test_unsettled_tasks_are_not_reported_as_requeued(caplog: pytest.LogCaptureFixture) -> None:
    bench = ShutdownBench(0.0)
    bench.on_put_back = lambda: bench.receive("its result is not stored yet") and None
    bench.receive("one")
    bench.shutdown.request(ShutdownMode.WARM)
    assert bench.wait() == ["close", "put back", "abandon", "stop"]
    assert bench.shutdown.requeued == 2
    assert "2 task(s) could not be settled" in caplog.text
    assert bench.shutdown.summary().startswith("0 running task(s) requeued, and 2 left unsettled")


def test_cold_shutdown_requeues_immediately() -> None:
    bench = ShutdownBench(1_000.0)
    request = bench.receive("one")
    bench.on_put_back = lambda: bench.ledger.remove(request)
    bench.shutdown.request(ShutdownMode.COLD)
    assert bench.wait() == ["close", "put back", "stop"]


def test_cold_shutdown_escalates_warm_one() -> None:
    bench = ShutdownBench(1_000.0)
    request = bench.receive("one")
    bench.on_put_back = lambda: bench.ledger.remove(request)
    bench.shutdown.request(ShutdownMode.WARM)
    assert bench.closed.wait(WAIT)
    bench.shutdown.request(ShutdownMode.WARM)
    bench.shutdown.request(ShutdownMode.COLD)
    assert bench.wait() == ["close", "put back", "stop"]


def test_loop_is_stopped_even_if_requeue_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    failures: list[object] = []
    monkeypatch.setattr(threading, "excepthook", failures.append)
    bench = ShutdownBench(0.0)
    bench.receive("one")

    def broken() -> None:
        raise RuntimeError("a bug in put back")

    bench.on_put_back = broken
    bench.shutdown.request(ShutdownMode.WARM)
    assert bench.wait() == ["close", "put back", "stop"]


def test_guardian_gets_deadline_for_each_mode() -> None:
    bench = ShutdownBench(30.0)
    bench.on_close = lambda: None  # so that the wait is not over yet
    bench.shutdown.request(ShutdownMode.WARM)
    assert bench.allowed == [30.0 + HANG_TIMEOUT]
    bench.shutdown.request(ShutdownMode.COLD)
    assert bench.allowed[1] == HANG_TIMEOUT
    assert bench.shutdown.start_deadline(ShutdownMode.WARM) == 30.0 + HANG_TIMEOUT
    assert bench.shutdown.start_deadline(ShutdownMode.COLD) == HANG_TIMEOUT
    bench.wait()


def test_an_unlimited_wait_lasts_while_a_task_runs_and_then_the_rest_has_a_deadline(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(module, "IDLE_TIMEOUT", 0.01)
    bench = ShutdownBench(math.inf)
    request = bench.receive("one")
    request.stage = Stage.RUNNING
    bench.shutdown.request(ShutdownMode.WARM)
    assert "waiting as long as it takes for running tasks (1)" in caplog.text
    assert not bench.stopped.wait(0.6), "it stopped under a running task"
    request.stage = Stage.FINISHED  # and the broker never takes its ack
    assert bench.wait() == ["close", "put back", "abandon", "stop"]
    assert bench.allowed == [math.inf, 0.01 + HANG_TIMEOUT]


def test_a_result_that_would_be_lost_is_awaited_for_longer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "IDLE_TIMEOUT", 0.01)
    bench = ShutdownBench(math.inf)
    request = bench.receive("acked")
    request.stage = Stage.FINISHED
    request.delivery.ack()
    bench.shutdown.request(ShutdownMode.WARM)
    assert not bench.stopped.wait(0.6), "it gave up a result that nothing would compute again"
    bench.ledger.remove(request)
    assert bench.wait() == ["close", "stop"]


def test_a_celery_project_gets_no_further_deadline_unless_the_shutdown_is_cold() -> None:
    bench = ShutdownBench(math.inf, waits_for_project=True)
    bench.shutdown.request(ShutdownMode.WARM)
    bench.wait()
    assert (bench.allowed, bench.shutdown.is_patient) == ([math.inf], True)
    bench.shutdown.request(ShutdownMode.COLD)
    assert (bench.allowed[-1], bench.shutdown.is_patient) == (HANG_TIMEOUT, False)


def test_a_limit_ends_a_wait_that_has_begun_without_one() -> None:
    bench = ShutdownBench(math.inf)
    bench.receive("one").stage = Stage.RUNNING
    bench.shutdown.request(ShutdownMode.WARM)
    bench.shutdown.limit(0.01)
    assert "put back" in bench.wait()


def test_a_limit_leaves_a_timeout_that_is_set() -> None:
    bench = ShutdownBench(30.0)
    bench.shutdown.limit(1.0)
    assert bench.shutdown.start_deadline(ShutdownMode.WARM) == 30.0 + HANG_TIMEOUT
