"""Task hooks around the body: their order, their context, and that their errors do not change the outcome."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextvars import Context
from typing import Any

import pytest

from greenworker import App, Ignore, Reject, Task
from greenworker.errors import StopTask, TimeLimitExceeded
from greenworker.execution.coroutines import CoroutineRunner
from greenworker.execution.interruption import interrupt
from greenworker.execution.middleware.hooks import HOOK_TIMEOUT, HookRunner, Hooks
from greenworker.execution.outcome import Failed, Ignored, Outcome, Rejected, Requeued, Retried, Succeeded, TimedOut
from greenworker.settings import Settings
from tests.support.execution.bench import Bench
from tests.support.execution.fakes import in_force, make_executor, make_request, raising
from tests.support.greenproc import GREEN_POOLS, run_patched
from tests.support.programs import load_program


class Hooked(Task):
    """Records each hook call, then calls ``then`` with the hook's name so that a test can inject faults."""

    def __init__(self) -> None:
        self.told: list[tuple[Any, ...]] = []
        self.then: Callable[[str], Any] = lambda name: None

    def _keep(self, name: str, *told: Any) -> Any:
        self.told.append((name, self.request.id, *told))
        return self.then(name)

    def before_start(self, *told: Any) -> Any:
        return self._keep("before_start", *told)

    def on_success(self, *told: Any) -> Any:
        return self._keep("on_success", *told)

    def on_failure(self, *told: Any) -> Any:
        return self._keep("on_failure", *told)

    def on_retry(self, *told: Any) -> Any:
        return self._keep("on_retry", *told)

    def after_return(self, *told: Any) -> Any:
        return self._keep("after_return", *told)

    @property
    def names(self) -> list[str]:
        return [told[0] for told in self.told]


class HooksBench(Bench):
    """A real executor with a fake timer and one task."""

    def __init__(self, coroutines: CoroutineRunner) -> None:
        super().__init__()
        self.app = App("tests", settings=Settings())
        self.middleware = in_force(Hooks(self.app.tasks, HookRunner(self.timer, coroutines, limits=True)))
        self.executor = make_executor(timer=self.timer, clock=self.clock, coroutines=coroutines)

    def task(self, body: Callable[..., Any], **options: Any) -> Hooked:
        task = self.app.task(base=Hooked, name="tests.hooked", **options)(body)
        assert isinstance(task, Hooked)
        return task

    def execute(self, **message: Any) -> Outcome:
        self.request = make_request(app=self.app, task="tests.hooked", **message)
        self.request.run = self.run
        self.middleware.refresh()
        return Context().run(self.executor.execute, self.request, self.run, self.middleware.new)


@pytest.fixture
def bench(coroutines: CoroutineRunner) -> HooksBench:
    return HooksBench(coroutines)


def test_success_calls_on_success_and_after_return(bench: HooksBench) -> None:
    task = bench.task(lambda x, y: x + y)
    assert bench.execute(args=[1], kwargs={"y": 2}) == Succeeded(3)
    run = ("id-1", [1], {"y": 2})
    assert task.told == [
        ("before_start", "id-1", *run),
        ("on_success", "id-1", 3, *run),
        ("after_return", "id-1", "SUCCESS", 3, *run, None),
    ]


def test_failure_calls_on_failure_and_after_return(bench: HooksBench) -> None:
    error = ValueError("no")
    task = bench.task(raising(error))
    outcome = bench.execute()
    assert isinstance(outcome, Failed)
    assert task.names == ["before_start", "on_failure", "after_return"]
    *told, einfo = task.told[1]
    assert told == ["on_failure", "id-1", error, "id-1", (), {}]
    assert (einfo.exception, einfo.traceback) == (error, outcome.traceback)
    assert task.told[2] == ("after_return", "id-1", "FAILURE", error, "id-1", (), {}, einfo)


def test_retry_calls_on_retry_but_not_after_return(bench: HooksBench) -> None:
    error = ValueError("no")
    task = bench.task(raising(error), autoretry_for=(ValueError,))
    assert isinstance(bench.execute(), Retried)
    assert task.names == ["before_start", "on_retry"]
    assert task.told[1][2] is error
    assert task.told[1][-1].exception is error


@pytest.mark.parametrize(("raised", "outcome"), [(Ignore(), Ignored()), (Reject("no"), Rejected("no", False))])
def test_ignore_and_reject_call_no_hooks_after_body(bench: HooksBench, raised: Exception, outcome: Outcome) -> None:
    task = bench.task(raising(raised))
    assert bench.execute() == outcome
    assert task.names == ["before_start"]


def test_time_limit_excludes_hooks_and_calls_on_failure(bench: HooksBench) -> None:
    task = bench.task(lambda: bench.wait(2), time_limit=3)
    task.then = lambda name: bench.wait(2)
    assert bench.execute() == Succeeded(None)
    assert task.names == ["before_start", "on_success", "after_return"]

    task.time_limit, task.told = 1, []
    assert isinstance(bench.execute(), TimedOut)
    assert task.names == ["before_start", "on_failure", "after_return"]
    assert repr(task.told[1][2]) == repr(TimeLimitExceeded(1))


@pytest.mark.parametrize("error", [ValueError("of the hook"), SystemExit(3), Ignore(), Reject("no")])
def test_hook_exception_is_logged_without_changing_outcome(
    bench: HooksBench, error: BaseException, caplog: pytest.LogCaptureFixture
) -> None:
    task = bench.task(lambda: "value")

    def fail(name: str) -> None:
        if name != "before_start":  # whose exception is the task's: see test_requests_of_tasks
            raise error

    task.then = fail
    assert bench.execute(task_id="id-7") == Succeeded("value")
    assert task.names == ["before_start", "on_success", "after_return"]
    assert [record.getMessage() for record in caplog.records] == [
        f"Task tests.hooked[id-7]: its hook {name} failed" for name in task.names[1:]
    ]
    assert all(record.levelno == logging.ERROR and record.exc_info for record in caplog.records)


def test_hanging_hook_is_interrupted_and_next_hook_runs(bench: HooksBench, caplog: pytest.LogCaptureFixture) -> None:
    task = bench.task(lambda: "value")
    task.then = lambda name: bench.wait(HOOK_TIMEOUT + 1) if name == "on_success" else None
    assert bench.execute() == Succeeded("value")
    assert task.names == ["before_start", "on_success", "after_return"]
    assert "its hook on_success was interrupted: timed out after 30 s" in caplog.text
    assert bench.timer.pending == 0


def test_a_before_start_that_times_out_fails_the_task(bench: HooksBench) -> None:
    ran: list[int] = []
    task = bench.task(lambda: ran.append(1))
    task.then = lambda name: bench.wait(HOOK_TIMEOUT + 1) if name == "before_start" else None
    outcome = bench.execute()
    assert (ran, task.names) == ([], ["before_start", "on_failure", "after_return"])
    assert isinstance(outcome, Failed) and isinstance(outcome.error, TimeoutError)
    assert "before_start hook timed out after 30 s" in str(outcome.error)
    assert "in before_start" in outcome.traceback


def test_shutdown_before_body_requeues_task(bench: HooksBench) -> None:
    ran: list[int] = []
    task = bench.task(lambda: ran.append(1))

    def stop(name: str) -> None:
        interrupt(bench.request, bench.run, Requeued())  # type: ignore[arg-type]
        bench.run.wait()

    task.then = stop
    assert bench.execute() == Requeued()
    assert (ran, task.names) == ([], ["before_start"])


def test_shutdown_after_body_keeps_outcome(bench: HooksBench, caplog: pytest.LogCaptureFixture) -> None:
    task = bench.task(lambda: "value")

    def stop(name: str) -> None:
        if name == "on_success":
            interrupt(bench.request, bench.run, Requeued())  # type: ignore[arg-type]
            bench.run.wait()

    task.then = stop
    assert bench.execute() == Succeeded("value")
    assert isinstance(bench.run.interrupted, StopTask)
    assert "its hook on_success was interrupted: the worker is shutting down" in caplog.text


def test_a_hook_may_be_a_coroutine(bench: HooksBench) -> None:
    ended: list[str] = []

    async def later(name: str) -> None:
        await asyncio.sleep(0)
        ended.append(name)

    task = bench.task(lambda: None)
    task.then = later
    bench.execute()
    assert ended == ["before_start", "on_success", "after_return"]


def test_overridden_call_method_is_used(bench: HooksBench) -> None:
    class Wrapped(Hooked):
        def __call__(self, *args: Any, **kwargs: Any) -> Any:
            return ["wrapped", super().__call__(*args, **kwargs)]

    @bench.app.task(base=Wrapped, name="tests.hooked", bind=True)
    def body(self: Task, x: int) -> list[Any]:
        return [x, self.request.id, self.request.called_directly]

    assert bench.execute(args=[1]) == Succeeded(["wrapped", [1, "id-1", False]])


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_hook_interrupt_does_not_affect_other_green_threads(pool: str) -> None:
    scene = load_program("execution_hooks/interrupted_hook")
    assert run_patched(pool, scene).splitlines()[-1] == "passed"
