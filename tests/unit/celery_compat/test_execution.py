"""Tasks of a Celery project in their slot, with limits, hooks and exits; and what of a project is refused."""

from __future__ import annotations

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
from greenworker.execution.middleware import MiddlewareStack
from greenworker.execution.outcome import Failed, Outcome, Rejected, Requeued, Succeeded, TimedOut
from greenworker.execution.request import Stage
from greenworker.protocol.message import TaskMessage, encode_task
from greenworker.settings import load_settings
from tests.support.bench import Bench
from tests.support.execution import RecordingSource, make_delivery, make_executor, raising
from tests.support.settling import SettlerBench


class Hooked(Task):  # type: ignore[misc]
    """``then`` is called in each hook with its name."""

    abstract = True
    then: Callable[[str], Any] = staticmethod(lambda name: None)

    def before_start(self, *told: Any) -> None:
        self.then("before_start")

    def on_success(self, *told: Any) -> None:
        self.then("on_success")

    def after_return(self, *told: Any) -> None:
        self.then("after_return")


class ToldRequest(CelerysRequest):  # type: ignore[misc]
    """Notes what it is told."""

    told: list[Any] = []  # noqa: RUF012 - the requests of a task share it

    def on_timeout(self, soft: bool, timeout: float) -> None:
        super().on_timeout(soft, timeout)
        self.told.append((soft, timeout))


class CeleryBench(Bench):
    """A real executor with a timer that the test moves, and a project whose results are in memory."""

    def __init__(self) -> None:
        self.task_id = uuid4().hex  # all projects of this process have their results in one place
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
        """Give the project its only task."""

        def buy() -> Any:  # Celery takes no lambda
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
        """What is stored of the task."""
        return str(self.celery.backend.get_task_meta(self.task_id, cache=False)["status"])


@pytest.fixture(params=["plain", "celerys"])
def bench(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> CeleryBench:
    """Celery's tracer runs all tasks, or only those that are not plain."""
    if request.param == "plain":
        monkeypatch.setattr(trace, "build_tracer", trace.build_tracer)  # put back at the end
        replace_build_tracer()
    return CeleryBench()


def test_time_limits_count_in_the_body_alone(bench: CeleryBench) -> None:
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


def test_a_hook_that_hangs_is_ended_and_the_outcome_stays(bench: CeleryBench, caplog: pytest.LogCaptureFixture) -> None:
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


def test_a_shutdown_before_the_body_puts_the_task_back(bench: CeleryBench) -> None:
    ran = []

    class Stopped(Hooked):
        abstract = True

        def then(self, name: str) -> None:
            interrupt(bench.request, cast(Any, bench.run), Requeued())
            bench.run.wait()

    assert bench.execute(lambda: ran.append(1), base=Stopped) == Requeued()
    assert (ran, bench.state) == ([], states.PENDING)


def test_a_body_that_swallows_its_hard_limit_has_not_succeeded(bench: CeleryBench) -> None:
    def swallow() -> str:
        try:
            bench.wait(2)
        except BaseException:
            return "went on"
        return "was not interrupted"

    assert isinstance(bench.execute(swallow, time_limit=1), TimedOut)
    assert bench.state == states.PENDING  # the settler stores the failure


def test_the_projects_request_is_told_of_a_soft_limit(bench: CeleryBench) -> None:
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
        (GeneratorExit(), "Worker exited prematurely: GeneratorExit."),
        (MemoryError("full"), "full"),
    ],
)
def test_what_would_end_a_process_fails_the_task(bench: CeleryBench, raised: BaseException, stored: str) -> None:
    outcome = bench.execute(raising(raised))
    assert isinstance(outcome, Failed)
    assert str(outcome.error) == stored
    assert bench.state == states.FAILURE


def test_a_task_that_has_killed_its_process_too_often_fails_whatever_its_options_want(bench: CeleryBench) -> None:
    """They want it to run again when a process is lost, which would go on for ever."""
    bench.define(acks_late=True, reject_on_worker_lost=True)
    request = bench.receive()
    around = SettlerBench()
    settler = around.settler
    settler.__class__ = CelerySettler
    around.ledger.add(request)
    request.stage = Stage.FINISHED
    settler.settle(request, Rejected("3 processes have died", requeue=False, crashes=3))
    assert bench.state == states.FAILURE
    assert [settlement for _, settlement in bench.source.settled] == [Settlement.ACK]


# --- which tasks are plain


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
def test_celerys_tracer_runs_a_task_only_if_it_has_to(options: dict[str, Any], reason: str) -> None:
    bench = CeleryBench()
    bench.define(**options)
    bench.receive()
    assert reason_for_celery_tracer(bench.celery.tasks["shop.buy"]) == reason


# --- what is refused at the start


class OwnExecution(CelerysRequest):  # type: ignore[misc]
    def execute_using_pool(self, pool: Any, **options: Any) -> Any:
        return super().execute_using_pool(pool, **options)


def test_a_task_that_has_looked_at_its_request_leaves_it_not_to_the_garbage_collector(bench: CeleryBench) -> None:
    assert bench.execute(lambda: bench.celery.tasks["shop.buy"].request.id) == Succeeded(bench.task_id)
    request = weakref.ref(bench.request)
    gc.disable()
    try:
        del bench.request
        assert request() is None
    finally:
        gc.enable()


def test_a_request_whose_code_would_never_run_is_refused(bench: CeleryBench) -> None:
    bench.define(Request=OwnExecution)
    with pytest.raises(AppError, match=r"OwnExecution overrides execute_using_pool, which greenworker never calls"):
        bench.receive()


def test_a_request_with_what_greenworker_calls_is_taken(bench: CeleryBench) -> None:
    bench.define(Request=ToldRequest)
    assert isinstance(bench.receive().celery, ToldRequest)
