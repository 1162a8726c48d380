"""Execution of Celery tasks: time limits, hooks and exits, and the custom Request classes that are rejected."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Callable
from contextvars import Context
from typing import Any, cast
from uuid import uuid4

import pytest
from celery import Celery, Task, states
from celery.app import trace
from celery.worker.request import Request as CelerysRequest

from greenworker.broker.delivery import Settlement
from greenworker.celery_compat.app import CeleryApp
from greenworker.celery_compat.execution import CeleryExecutor, CelerySettler
from greenworker.celery_compat.fast_path import reason_for_celery_tracer
from greenworker.celery_compat.import_hook import replace_build_tracer
from greenworker.celery_compat.requests import CeleryRequest
from greenworker.errors import AppError
from greenworker.execution.interruption import interrupt
from greenworker.execution.middleware.base import MiddlewareStack
from greenworker.execution.outcome import Failed, Outcome, Rejected, Requeued, Succeeded, TimedOut
from greenworker.execution.request import Stage
from greenworker.protocol.message import TaskMessage, encode_task
from greenworker.settings import load_settings
from tests.support.execution.bench import Bench
from tests.support.execution.fakes import RecordingSource, make_delivery, make_executor, raising
from tests.support.execution.settling import SettlerBench


class Hooked(Task):  # type: ignore[misc]
    """Each hook calls ``then`` with the hook's name."""

    abstract = True
    then: Callable[[str], Any] = staticmethod(lambda name: None)

    def before_start(self, *told: Any) -> None:
        self.then("before_start")

    def on_success(self, *told: Any) -> None:
        self.then("on_success")

    def after_return(self, *told: Any) -> None:
        self.then("after_return")


class ToldRequest(CelerysRequest):  # type: ignore[misc]
    """Records its ``on_timeout`` calls."""

    told: list[Any] = []  # noqa: RUF012 - the requests of a task share it

    def on_timeout(self, soft: bool, timeout: float) -> None:
        super().on_timeout(soft, timeout)
        self.told.append((soft, timeout))


class CeleryBench(Bench):
    """A real executor with a fake timer, and a project with an in-memory result backend."""

    def __init__(self) -> None:
        self.task_id = uuid4().hex  # all projects in this process share the in-memory backend
        super().__init__()
        self.executor = make_executor(CeleryExecutor, timer=self.timer, clock=self.clock)
        self.celery = Celery("shop", broker="amqp://broker.invalid", backend="cache+memory://", set_as_current=False)

    def execute(self, body: Callable[[], Any], **options: Any) -> Outcome:
        """Run a task with this body."""
        self.define(body, **options)
        self.request = self.receive()
        self.request.run = cast(Any, self.run)
        return Context().run(self.executor.execute, self.request, cast(Any, self.run), MiddlewareStack().new)

    def define(self, body: Callable[[], Any] = lambda: None, **options: Any) -> None:
        """Register the project's only task."""

        def buy() -> Any:  # Celery does not accept a lambda
            return body()

        self.celery.task(name="shop.buy", shared=False, **options)(buy)

    def receive(self) -> CeleryRequest:
        app = CeleryApp(self.celery, "shop")
        app.use_settings(load_settings(environ={}))
        message = TaskMessage(self.task_id, "shop.buy")
        self.source = RecordingSource()
        return CeleryRequest(
            message, app.tasks["shop.buy"], make_delivery(encode_task(message), self.source), 0.0, True
        )

    @property
    def state(self) -> str:
        """The task's state in the result backend."""
        return str(self.celery.backend.get_task_meta(self.task_id, cache=False)["status"])


@pytest.fixture(params=["fast", "celerys"])
def bench(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> CeleryBench:
    """Run each test with the fast path enabled, and with Celery's tracer for all tasks."""
    if request.param == "fast":
        monkeypatch.setattr(trace, "build_tracer", trace.build_tracer)  # restored at teardown
        replace_build_tracer()
    return CeleryBench()


def test_time_limit_applies_to_body_only(bench: CeleryBench) -> None:
    class Slow(Hooked):
        abstract = True
        then = staticmethod(lambda name: bench.wait(2))

    assert bench.execute(lambda: bench.wait(2), base=Slow, time_limit=3) == Succeeded(None)
    assert bench.state == states.SUCCESS


def test_hooks_have_no_timeout_without_a_time_limit(bench: CeleryBench) -> None:
    finished = []

    class Slow(Hooked):
        abstract = True

        def then(self, name: str) -> None:
            bench.wait(3_600)
            finished.append(name)

    assert bench.execute(lambda: "value", base=Slow) == Succeeded("value")
    assert finished == ["before_start", "on_success", "after_return"]


def test_hanging_hook_is_interrupted_without_changing_outcome(
    bench: CeleryBench, caplog: pytest.LogCaptureFixture
) -> None:
    names = []

    class Hanging(Hooked):
        abstract = True

        def then(self, name: str) -> None:
            names.append(name)
            if name == "on_success":
                bench.wait(31)

    assert bench.execute(lambda: "value", base=Hanging, time_limit=30) == Succeeded("value")
    assert names == ["before_start", "on_success", "after_return"]
    assert "its hook on_success was interrupted: timed out after 30 s" in caplog.text


def test_a_before_start_that_times_out_fails_the_task(bench: CeleryBench) -> None:
    names = []

    class Hanging(Hooked):
        abstract = True

        def then(self, name: str) -> None:
            names.append(name)
            if name == "before_start":
                bench.wait(31)

    outcome = bench.execute(lambda: names.append("body"), base=Hanging, time_limit=30)
    assert (names, bench.state) == (["before_start", "after_return"], states.FAILURE)
    assert isinstance(outcome, Failed) and isinstance(outcome.error, TimeoutError)
    assert "before_start hook timed out after 30 s" in str(outcome.error)


def test_shutdown_before_body_requeues_task(bench: CeleryBench) -> None:
    ran = []

    class Stopped(Hooked):
        abstract = True

        def then(self, name: str) -> None:
            interrupt(bench.request, cast(Any, bench.run), Requeued())
            bench.run.wait()

    assert bench.execute(lambda: ran.append(1), base=Stopped) == Requeued()
    assert (ran, bench.state) == ([], states.PENDING)


def test_body_that_swallows_hard_limit_still_times_out(bench: CeleryBench) -> None:
    def swallow() -> str:
        try:
            bench.wait(2)
        except BaseException:
            return "went on"
        return "was not interrupted"

    assert isinstance(bench.execute(swallow, time_limit=1), TimedOut)
    assert bench.state == states.PENDING  # the settler stores the failure


def test_custom_request_is_notified_of_soft_limit(bench: CeleryBench) -> None:
    ToldRequest.told = []
    outcome = bench.execute(lambda: bench.wait(2), soft_time_limit=1, Request=ToldRequest)
    assert isinstance(outcome, Failed)
    assert ToldRequest.told == [(True, 1)]


@pytest.mark.parametrize(
    ("raised", "stored"),
    [
        (SystemExit(3), "Worker exited prematurely: exitcode 3."),
        (SystemExit(), "Worker exited prematurely: exitcode 0."),
        (SystemExit("no"), "Worker exited prematurely: exitcode 1."),
        (KeyboardInterrupt(), "Worker exited prematurely: KeyboardInterrupt."),
        (MemoryError("full"), "full"),
    ],
)
def test_process_exiting_exception_fails_the_task(bench: CeleryBench, raised: BaseException, stored: str) -> None:
    outcome = bench.execute(raising(raised))
    assert isinstance(outcome, Failed)
    assert str(outcome.error) == stored
    assert bench.state == states.FAILURE


@pytest.mark.parametrize("raised", [asyncio.CancelledError(), GeneratorExit()], ids=repr)
def test_other_base_exceptions_are_ordinary_failures(bench: CeleryBench, raised: BaseException) -> None:
    outcome = bench.execute(raising(raised), acks_late=True, reject_on_worker_lost=True)
    assert isinstance(outcome, Failed)
    assert type(bench.celery.backend.get_task_meta(bench.task_id)["result"]) is type(raised)


def test_result_repr_is_celerys(bench: CeleryBench) -> None:
    outcome = bench.execute(lambda: "x" * 100, resultrepr_maxsize=5)
    assert bench.request.result_repr(outcome.value) == "'xxxxx...'"


def test_repeatedly_crashing_task_fails_despite_reject_on_worker_lost(bench: CeleryBench) -> None:
    """Honouring the option would requeue the task forever."""
    bench.define(acks_late=True, reject_on_worker_lost=True)
    request = bench.receive()
    around = SettlerBench(kind=CelerySettler)
    settler = around.settler
    around.ledger.add(request)
    request.stage = Stage.FINISHED
    settler.settle(request, Rejected("3 processes have died", requeue=False, crashes=3))
    assert bench.state == states.FAILURE
    assert [settlement for _, settlement in bench.source.settled] == [Settlement.ACK]


# --- fast-path eligibility


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({}, ""),
        ({"on_failure": lambda *told: None}, "it has custom hooks: on_failure"),
        ({"Request": ToldRequest}, "it has a custom Request or Strategy"),
        ({"track_started": True}, "it tracks the STARTED state"),
        ({"backend": object()}, "it has its own result backend, or one with a process_cleanup hook"),
    ],
)
def test_celery_tracer_is_used_only_when_needed(options: dict[str, Any], reason: str) -> None:
    bench = CeleryBench()
    bench.define(**options)
    bench.receive()
    assert reason_for_celery_tracer(bench.celery.tasks["shop.buy"]) == reason


# --- requests rejected at startup


class OwnExecution(CelerysRequest):  # type: ignore[misc]
    def execute_using_pool(self, pool: Any, **options: Any) -> Any:
        return super().execute_using_pool(pool, **options)


def test_accessing_task_request_creates_no_reference_cycle(bench: CeleryBench) -> None:
    assert bench.execute(lambda: bench.celery.tasks["shop.buy"].request.id) == Succeeded(bench.task_id)
    request = weakref.ref(bench.request)
    gc.disable()
    try:
        del bench.request
        assert request() is None
    finally:
        gc.enable()


def test_request_overriding_unsupported_method_is_rejected(bench: CeleryBench) -> None:
    bench.define(Request=OwnExecution)
    with pytest.raises(AppError, match=r"OwnExecution overrides execute_using_pool, which greenworker never calls"):
        bench.receive()


def test_request_overriding_supported_method_is_accepted(bench: CeleryBench) -> None:
    bench.define(Request=ToldRequest)
    assert isinstance(bench.receive().celery, ToldRequest)
