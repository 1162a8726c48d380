"""The executor turns whatever a task body does into an Outcome, and interrupts only the body."""

from __future__ import annotations

import asyncio
import logging
import signal
import time
from collections.abc import Callable
from contextvars import Context
from typing import Any

import pytest

from greenworker.app.app import App
from greenworker.broker.events import EventBuffer
from greenworker.errors import Ignore, MaxRetriesExceededError, Reject, Retry, SoftTimeLimitExceeded, StopTask
from greenworker.execution.coroutines import CoroutineRunner
from greenworker.execution.interruption import CLEANUP_TIMEOUT, LOCKING_TIMEOUT, SETTLE_DELAY, TimeLimits, interrupt
from greenworker.execution.middleware.base import MiddlewareStack
from greenworker.execution.outcome import (
    Failed,
    Ignored,
    Outcome,
    Rejected,
    Requeued,
    Retried,
    Revoked,
    Succeeded,
    TimedOut,
)
from greenworker.execution.request import Request
from greenworker.execution.watchdog.preemption import SIGNAL, preemption
from greenworker.settings import Settings
from tests.support.execution.bench import Bench
from tests.support.execution.fakes import SteppedRun, make_executor, make_request, raising


class ManualRun(SteppedRun):
    """A run that refuses a throw while it is not interruptible, as a pool does."""

    def throw(self, exc: BaseException, before: object = None) -> bool:
        return self.interruptible and super().throw(exc)


class ExecutorBench(Bench):
    """An executor with a manually advanced timer, for a task body that the test supplies."""

    def __init__(self, coroutines: CoroutineRunner, *, limits: bool = True) -> None:
        super().__init__()
        self.run = ManualRun()
        self.overdue: list[Outcome] = []
        self.executor = make_executor(
            timer=self.timer,
            clock=self.clock,
            coroutines=coroutines,
            on_overdue=lambda request, run, outcome: self.overdue.append(outcome),
            limits=limits,
        )

    def execute(self, body: Callable[..., Any], *, message: dict[str, Any] | None = None, **options: Any) -> Outcome:
        app = App("tests", settings=Settings())
        app.task(name="tests.body", **options)(body)
        self.request: Request = make_request(app=app, task="tests.body", **(message or {}))
        return Context().run(self.executor.execute, self.request, self.run, MiddlewareStack().new)  # like a pool slot


@pytest.fixture
def bench(coroutines: CoroutineRunner) -> ExecutorBench:
    return ExecutorBench(coroutines)


def test_return_value_is_success(bench: ExecutorBench) -> None:
    def body(x: int, y: int) -> int:
        return x + y

    assert bench.execute(body, message={"args": [1], "kwargs": {"y": 2}}) == Succeeded(3)


@pytest.mark.parametrize("kind", [ValueError, SystemExit, KeyboardInterrupt, GeneratorExit, MemoryError])
def test_any_exception_is_failure(bench: ExecutorBench, kind: type[BaseException]) -> None:
    outcome = bench.execute(raising(kind("x")))
    assert isinstance(outcome, Failed)
    assert type(outcome.error) is kind
    assert not outcome.expected
    assert "raise exc" in outcome.traceback


def test_wrong_arguments_fail_the_task(bench: ExecutorBench) -> None:
    outcome = bench.execute(lambda: None, message={"args": [1, 2, 3]})
    assert isinstance(outcome, Failed)
    assert isinstance(outcome.error, TypeError)


def test_throws_makes_a_failure_expected(bench: ExecutorBench) -> None:
    outcome = bench.execute(raising(KeyError("x")), throws=(LookupError,))
    assert isinstance(outcome, Failed)
    assert outcome.expected


def test_ignore_reject_and_retry_map_to_outcomes(bench: ExecutorBench) -> None:
    assert bench.execute(raising(Ignore())) == Ignored()
    assert bench.execute(raising(Reject("no", requeue=True))) == Rejected("no", True)
    assert isinstance(bench.execute(raising(Retry("later"))), Retried)


def test_autoretry_until_the_retries_are_used_up(bench: ExecutorBench) -> None:
    options = {"autoretry_for": (OSError,), "max_retries": 2, "retry_backoff": False, "default_retry_delay": 7}
    first = bench.execute(raising(OSError("x")), **options)
    assert isinstance(first, Retried)
    assert first.retry.when == 7
    last = bench.execute(raising(OSError("x")), message={"retries": 2}, **options)
    assert isinstance(last, Failed)
    assert isinstance(last.error, OSError)


def test_soft_limit_can_be_caught(bench: ExecutorBench) -> None:
    def body() -> str:
        try:
            bench.wait(5)
        except SoftTimeLimitExceeded:
            return "cleaned up"
        return "not reached"

    assert bench.execute(body, soft_time_limit=5) == Succeeded("cleaned up")


@pytest.mark.parametrize("option", ["soft_time_limit", "time_limit"])
@pytest.mark.parametrize("pause", [1, 60])
def test_a_pause_postpones_a_limit_by_its_length(bench: ExecutorBench, option: str, pause: int) -> None:
    steps = []

    def body() -> None:
        limits = bench.request.limits
        assert isinstance(limits, TimeLimits)
        bench.wait(2)
        limits.pause()
        bench.wait(pause)
        limits.raise_due()
        limits.resume()
        for step in range(5):
            steps.append(step)
            bench.wait(1)

    outcome = bench.execute(body, **{option: 5})
    assert isinstance(outcome, Failed | TimedOut)
    assert steps == [0, 1, 2]


def test_soft_limit_not_caught_is_a_failure(bench: ExecutorBench) -> None:
    outcome = bench.execute(lambda: bench.wait(5), soft_time_limit=5)
    assert isinstance(outcome, Failed)
    assert isinstance(outcome.error, SoftTimeLimitExceeded)


def test_hard_limit_is_not_caught_by_except_exception(bench: ExecutorBench) -> None:
    def body() -> None:
        try:
            bench.wait(5)
        except Exception:
            pytest.fail("the hard limit was caught")

    outcome = bench.execute(body, time_limit=5)
    assert isinstance(outcome, TimedOut)
    assert outcome.limit == 5
    assert "bench.wait(5)" in outcome.traceback, "it says where in the task the time ran out"


@pytest.mark.parametrize("then", ["return", "raise"])
def test_swallowed_hard_limit_is_still_the_outcome(bench: ExecutorBench, then: str) -> None:
    def body() -> str:
        try:
            bench.wait(5)
        except BaseException:
            if then == "raise":
                raise RuntimeError("from the wait that was broken off") from None
        return "swallowed"

    outcome = bench.execute(body, time_limit=5)
    assert isinstance(outcome, TimedOut)


def test_each_limit_is_raised_once_in_cpu_bound_body(bench: ExecutorBench) -> None:
    """Simulates the preemption signal between two lines. The timer fires late and has nothing left to raise."""
    raised = []

    def compute(seconds: float) -> None:
        bench.clock.advance(seconds)
        assert bench.request.limits is not None
        bench.request.limits.raise_due()

    def body() -> None:
        for _ in range(3):
            try:
                compute(2)
            except (SoftTimeLimitExceeded, StopTask) as exc:
                raised.append(type(exc))
                bench.wait(0.1)  # cleans up

    outcome = bench.execute(body, soft_time_limit=3, time_limit=5)
    assert raised == [SoftTimeLimitExceeded, StopTask]
    assert isinstance(outcome, TimedOut)


class Asleep(BaseException):
    """Raised instead of sleeping."""


def fall_asleep(seconds: float) -> None:
    raise Asleep


class InterruptedLock:
    """A lock that raises the preemption signal while it is held."""

    def __enter__(self) -> None:
        signal.raise_signal(SIGNAL)

    def __exit__(self, *exc_info: object) -> None:
        pass


class InterruptedHandler(logging.Handler):
    """A log handler that raises the preemption signal while it emits a record."""

    def emit(self, record: logging.LogRecord) -> None:
        signal.raise_signal(SIGNAL)


def send_event() -> None:
    EventBuffer(1, 1, InterruptedLock).put("")


def log() -> None:
    InterruptedHandler().handle(logging.makeLogRecord({}))


@pytest.mark.parametrize("hold_lock", [send_event, log])
def test_body_is_not_interrupted_or_suspended_while_holding_shared_lock(
    bench: ExecutorBench, monkeypatch: pytest.MonkeyPatch, hold_lock: Callable[[], None]
) -> None:
    monkeypatch.setattr(time, "sleep", fall_asleep)
    steps = []

    def body() -> None:
        bench.request.run = bench.run
        bench.clock.advance(1.1)
        hold_lock()
        steps.append("not interrupted")
        with pytest.raises(StopTask):
            signal.raise_signal(SIGNAL)
        bench.clock.advance(CLEANUP_TIMEOUT)
        hold_lock()
        steps.append("not asleep")
        with pytest.raises(Asleep):
            signal.raise_signal(SIGNAL)
        steps.append("held")

    with preemption(lambda: True):
        bench.execute(body, time_limit=1)
    assert steps == ["not interrupted", "not asleep", "held"]


@pytest.mark.parametrize("ending", [False, True])
def test_task_is_not_suspended_before_interrupt_is_delivered(
    bench: ExecutorBench, monkeypatch: pytest.MonkeyPatch, ending: bool
) -> None:
    """A terminate is pending, but if the task finishes first its result stands."""
    monkeypatch.setattr(time, "sleep", fall_asleep)

    def body() -> str:
        bench.request.run = bench.run
        interrupt(bench.request, bench.run, Revoked("terminated"))
        signal.raise_signal(SIGNAL)
        return "finished"

    with preemption(lambda: ending):
        assert bench.execute(body) == Succeeded("finished")


def test_held_lock_delays_time_limit_only_until_locking_timeout(bench: ExecutorBench) -> None:
    def body() -> None:
        bench.clock.advance(1 + LOCKING_TIMEOUT)
        log()
        pytest.fail("it goes on")

    with preemption(lambda: False):
        assert isinstance(bench.execute(body, time_limit=1), TimedOut)


def test_body_that_ignores_hard_limit_is_reported_overdue_once(bench: ExecutorBench) -> None:
    def body(seconds: float) -> None:
        for _ in range(10):
            try:
                bench.wait(seconds)
            except BaseException:
                pass  # on purpose

    bench.execute(lambda: body(SETTLE_DELAY / 20), time_limit=SETTLE_DELAY / 10)
    assert bench.overdue == [], "it had ended by itself"
    bench.execute(lambda: body(1.0), time_limit=2.0)
    assert bench.overdue == [TimedOut(2.0)]


def test_limit_due_after_the_body_ended_changes_nothing(bench: ExecutorBench) -> None:
    assert bench.execute(lambda: "done", time_limit=5, soft_time_limit=4) == Succeeded("done")
    assert bench.timer.pending == 0
    assert not interrupt(bench.request, bench.run, Requeued())  # type: ignore[arg-type]


def test_message_time_limit_overrides_task_time_limit(bench: ExecutorBench) -> None:
    outcome = bench.execute(lambda: bench.wait(2), message={"time_limit": 1.0}, time_limit=50)
    assert isinstance(outcome, TimedOut)
    assert outcome.limit == 1.0


def test_pool_without_limits_sets_no_timer(coroutines: CoroutineRunner) -> None:
    bench = ExecutorBench(coroutines, limits=False)
    assert bench.execute(lambda: bench.timer.pending, time_limit=5) == Succeeded(0)


def test_requeue_interrupts_body(bench: ExecutorBench) -> None:
    def body() -> None:
        assert interrupt(bench.request, bench.run, Requeued())  # type: ignore[arg-type]
        bench.run.wait()

    assert bench.execute(body) == Requeued()
    assert isinstance(bench.run.interrupted, StopTask)


def test_coroutine_return_value_is_success(bench: ExecutorBench) -> None:
    async def body(x: int) -> int:
        await asyncio.sleep(0)
        return x + 1

    assert bench.execute(body, message={"args": [1]}) == Succeeded(2)


def test_coroutine_exception_is_failure(bench: ExecutorBench) -> None:
    async def body() -> None:
        raise KeyError("x")

    outcome = bench.execute(body)
    assert isinstance(outcome, Failed)
    assert isinstance(outcome.error, KeyError)


def test_bound_task_sees_its_request(bench: ExecutorBench) -> None:
    def body(self: Any) -> tuple[str, int, str]:
        return self.request.id, self.request.retries, self.request.hostname

    outcome = bench.execute(body, bind=True, message={"task_id": "abc", "retries": 1})
    assert outcome == Succeeded(("abc", 1, "node@host"))


def test_bare_retry_exception_respects_max_retries(bench: ExecutorBench) -> None:
    assert isinstance(bench.execute(raising(Retry("again")), max_retries=1), Retried)
    outcome = bench.execute(raising(Retry("again")), message={"retries": 1}, max_retries=1)
    assert isinstance(outcome, Failed)
    assert isinstance(outcome.error, MaxRetriesExceededError)


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, ValueError])
def test_only_an_exit_has_the_slot_replaced(bench: ExecutorBench, kind: type[BaseException]) -> None:
    bench.execute(raising(kind()))
    assert (bench.run.interrupted is None) == (kind is ValueError)
