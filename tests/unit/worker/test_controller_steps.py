"""Every step of both blueprints keeps the start/stop contract, on the embedded broker and with the pool of threads."""

from __future__ import annotations

import queue
import re
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from greenworker.app.app import App
from greenworker.bootsteps import Step
from greenworker.consumer.consumer import Consumer as BrokerConsumer
from greenworker.consumer.steps import STEPS as CONSUMER_STEPS
from greenworker.consumer.steps import ConnectionStep, Evloop, Revokes, Tasks
from greenworker.errors import EXIT_OK, EXIT_PUT_BACK
from greenworker.pool.base import PoolClosedError
from greenworker.settings import load_settings
from greenworker.signals import worker_init, worker_shutting_down
from greenworker.worker.autoreload import Autoreload
from greenworker.worker.controller import WorkController
from greenworker.worker.hub import HubStep
from greenworker.worker.steps import STEPS, Beat, ConsumerBootStep, PoolStep, QueuesStep
from greenworker.worker.timer import TimerStep
from tests.support.bootsteps.stress import stress_step, stress_step_state
from tests.support.execution.fakes import make_request
from tests.support.polling import wait_until

TIMEOUT = 5.0
MakeController = Callable[..., WorkController]


@pytest.fixture
def make_controller(tmp_path: Path) -> Iterator[MakeController]:
    """Return a factory for controllers with no step started."""
    apps: list[App] = []

    def make(**settings: str) -> WorkController:
        overrides = {
            ("worker", "pool"): "threads",
            ("worker", "concurrency"): "1",
            ("broker", "url"): f"sqlite:///{tmp_path}/broker.db",
            ("results", "url"): f"sqlite:///{tmp_path}/results.db",
            ("task", "ignore_result"): "true",
            ("worker", "state_directory"): str(tmp_path / "state"),
            **{tuple(key.split("_", 1)): value for key, value in settings.items()},  # type: ignore[dict-item]
        }
        app = App("steps", settings=load_settings(overrides=overrides, environ={}))
        apps.append(app)
        app.task(name="steps.note")(lambda: None)
        return WorkController(app, app.settings, STEPS)

    yield make
    for app in apps:
        app.close()


def has_thread(name: str) -> bool:
    return any(thread.name == name for thread in threading.enumerate())


def test_finished_tasks_are_remembered_until_heartbeat_detects_lost_connection(make_controller: MakeController) -> None:
    ledger, request = make_controller(broker_heartbeat="60s").ledger, make_request()
    ledger.finish(request, now=0.0)
    ledger.connection_lost(now=150.0)
    assert ledger.was_finished(request.identity)


# --- the worker's steps ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("step", [step for step in (*STEPS, *CONSUMER_STEPS) if "stop" in vars(step)])
def test_every_step_that_can_stop_is_stressed(step: type[Step[Any]]) -> None:
    tests = "".join(path.read_text() for path in Path(__file__).parents[1].rglob("test_*.py"))
    assert re.search(rf"stress_step(_state)?\(\s*\w*{step.__name__}\b", tests)


def test_steps_set_nothing_on_the_controller(make_controller: MakeController) -> None:
    controller = make_controller(broker_url="amqp://guest:guest@127.0.0.1:1//")
    before = dict(vars(controller))
    for step_class in STEPS:
        step_class().include(controller)
    assert vars(controller) == before


def test_step_attributes_are_missing_until_their_step_is_created(make_controller: MakeController) -> None:
    seen = []

    def look(sender: WorkController, **kwargs: object) -> None:
        seen.append((hasattr(sender, "timer"), hasattr(sender, "pool"), sender.hub))

    worker_init.connect(look)
    controller = make_controller()
    worker_init.disconnect(look)
    look(controller)
    assert seen == [(False, False, None), (True, True, None)]


def test_timer_step_keeps_start_stop_contract(make_controller: MakeController) -> None:
    def running(step: TimerStep) -> bool:
        called = threading.Event()
        entry = step.timer.call_later(0.0, called.set)
        alive = has_thread("greenworker-timer")
        if alive:
            assert called.wait(TIMEOUT), "the timer's thread is there, but calls nothing"
        entry.cancel()
        return alive

    stress_step_state(TimerStep, make_controller, running)


def test_hub_step_keeps_start_stop_contract(make_controller: MakeController) -> None:
    def running(step: HubStep) -> bool:
        return step.hub._poller is not None  # accessing .poller would create one

    stress_step_state(HubStep, lambda: make_controller(broker_url="amqp://guest:guest@127.0.0.1:1//"), running)


@pytest.mark.parametrize("url", ["amqp://guest:guest@127.0.0.1:1//", None])
def test_hub_exists_only_for_async_transport(url: str | None, make_controller: MakeController) -> None:
    controller = make_controller(**({"broker_url": url} if url else {}))
    assert ("hub" in [step.name for step in controller.blueprint.steps]) is (url is not None)
    assert (controller.hub is not None) is (url is not None)


def test_queues_step_selects_queues_and_has_no_lifecycle(make_controller: MakeController) -> None:
    """It only implements ``create``, and inherits the no-op start and stop."""
    assert not {"start", "close", "stop", "terminate"} & set(vars(QueuesStep))
    controller = make_controller(worker_queues="mail,slow,celery", worker_exclude_queues="slow")
    assert list(controller.queues) == ["mail", "celery"]


def test_beat_step_keeps_start_stop_contract(make_controller: MakeController) -> None:
    def running(controller: WorkController) -> bool:
        return has_thread("greenworker-beat")

    stress_step(Beat, lambda: make_controller(beat_enabled="yes", beat_lease_timeout="1s"), running)
    assert "beat" not in [step.name for step in make_controller().blueprint.steps]


def test_pool_step_keeps_start_stop_contract(make_controller: MakeController) -> None:
    def running(step: PoolStep) -> bool:
        ran = threading.Event()
        try:
            step.pool.submit(lambda run: ran.set())
        except PoolClosedError:
            wait_until(lambda: not has_thread("greenworker-slot"), TIMEOUT, "the threads of a closed pool to end")
            return False
        assert ran.wait(TIMEOUT), "the pool takes jobs, but runs none"
        return True

    stress_step_state(PoolStep, make_controller, running)


def test_pool_terminate_does_not_wait_for_its_jobs(make_controller: MakeController) -> None:
    controller = make_controller()
    step = PoolStep()
    step.create(controller)
    step.start(controller)
    goes_on, begun = threading.Event(), threading.Event()

    def job(run: object) -> None:
        begun.set()
        goes_on.wait(TIMEOUT)

    run = step.pool.submit(job)
    assert begun.wait(TIMEOUT)
    step.terminate(controller)
    assert not run.ended
    goes_on.set()
    assert step.pool.join(TIMEOUT)


def test_autoreload_step_keeps_start_stop_contract(make_controller: MakeController) -> None:
    stress_step(Autoreload, lambda: make_controller(worker_reload="yes"), lambda _: has_thread("autoreload"))


def test_consumer_step_keeps_start_stop_contract(make_controller: MakeController, tmp_path: Path) -> None:
    @contextmanager
    def results_that_cannot_be_opened(controller: WorkController) -> Iterator[None]:
        files = [path for path in tmp_path.iterdir() if path.name.startswith("results.db")]
        for path in files:
            path.rename(path.with_name(f"away-{path.name}"))
        (tmp_path / "results.db").mkdir()
        try:
            yield
        finally:
            (tmp_path / "results.db").rmdir()
            for path in files:
                path.with_name(f"away-{path.name}").rename(path)

    stress_step(
        ConsumerBootStep,
        make_controller,
        lambda _: has_thread("replacer"),
        break_start=results_that_cannot_be_opened,
    )


def test_every_shutdown_sends_worker_shutting_down_signal(
    make_controller: MakeController, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    told: queue.Queue[tuple[str, str, int]] = queue.Queue()

    def note(sig: str, how: str, exitcode: int, **kwargs: object) -> None:
        told.put((sig, how, exitcode))

    worker_shutting_down.connect(note)
    request.addfinalizer(lambda: worker_shutting_down.disconnect(note))
    controller = make_controller()
    monkeypatch.setattr(controller.shutdown, "request", lambda end: None)
    controller.restart()
    assert told.get(timeout=TIMEOUT) == ("SIGTERM", "Warm", EXIT_OK)
    controller._handle_signal(signal.SIGQUIT)
    assert told.get(timeout=TIMEOUT) == ("SIGQUIT", "Cold", EXIT_PUT_BACK)
    controller._recycle_after_stall(30.0)
    assert told.get(timeout=TIMEOUT) == ("SIGTERM", "Warm", EXIT_PUT_BACK)


# --- the consumer's steps -------------------------------------------------------------------------------------------


@pytest.fixture
def make_consumer(make_controller: MakeController) -> Iterator[Callable[[], BrokerConsumer]]:
    """Return a factory for consumers whose worker has its timer and pool started."""
    controllers: list[WorkController] = []

    def make() -> BrokerConsumer:
        controller = make_controller()
        controllers.append(controller)
        for name in ("timer", "pool"):
            controller.blueprint.step(name).start(controller)
        return controller.consumer

    yield make
    for controller in controllers:
        for name in ("pool", "timer"):
            controller.blueprint.step(name).stop(controller)


def is_open(consumer: BrokerConsumer) -> bool:
    return consumer.source is not None and not consumer.source.closed


@contextmanager
def told_to_stop(consumer: BrokerConsumer) -> Iterator[None]:
    consumer.closing.set()
    yield
    consumer.closing.clear()


def test_connection_step_keeps_start_stop_contract(make_consumer: Callable[[], BrokerConsumer]) -> None:
    stress_step(ConnectionStep, make_consumer, is_open, break_start=told_to_stop)


class ConnectionAndTasks(Step[Any]):
    """The Tasks step combined with its connection, since what it starts has the lifetime of the source."""

    name = "connection and tasks"

    def create(self, parent: BrokerConsumer) -> None:
        self._both = (ConnectionStep(), Tasks())
        for step in self._both:
            step.create(parent)

    def start(self, parent: BrokerConsumer) -> None:
        for step in self._both:
            step.start(parent)

    def close(self, parent: BrokerConsumer) -> None:
        for step in reversed(self._both):
            step.close(parent)

    def stop(self, parent: BrokerConsumer) -> None:
        for step in reversed(self._both):
            step.stop(parent)


def takes_messages(consumer: BrokerConsumer) -> bool:
    """Return whether a task sent now is run."""
    if not is_open(consumer):
        return False
    source, app = consumer.source, consumer.parts.app
    assert source is not None
    done = threading.Event()
    app.tasks["steps.note"].run = done.set
    app.send_task("steps.note")
    deadline = time.monotonic() + TIMEOUT
    while not done.is_set() and time.monotonic() < deadline:
        source.pump(0.01)
    wait_until(lambda: len(consumer.parts.services.ledger) == 0, TIMEOUT, "its settlement")
    source.flush()
    return done.is_set()


def test_tasks_step_keeps_start_stop_contract(make_consumer: Callable[[], BrokerConsumer]) -> None:
    def warm() -> BrokerConsumer:
        """Return a consumer whose producer and pool have already allocated their resources."""
        consumer, step = make_consumer(), ConnectionAndTasks()
        step.create(consumer)
        step.start(consumer)
        assert takes_messages(consumer)
        step.stop(consumer)
        return consumer

    stress_step(ConnectionAndTasks, warm, takes_messages, break_start=told_to_stop, rounds=3)


def test_revokes_step_has_nothing_to_stop(make_consumer: Callable[[], BrokerConsumer]) -> None:
    """It only reads at startup, and inherits the no-op stop."""
    assert not {"close", "stop", "terminate"} & set(vars(Revokes))


def test_evloop_step_keeps_start_stop_contract(make_consumer: Callable[[], BrokerConsumer]) -> None:
    stress_step(Evloop, make_consumer, lambda consumer: consumer.loop is not None)


def test_consumer_blueprint_runs_tasks_until_stopped(make_controller: MakeController) -> None:
    controller = make_controller()
    for step in controller.blueprint.steps:
        step.start(controller)
    consumer, done = controller.consumer, threading.Event()
    thread = threading.Thread(target=consumer.run, daemon=True)
    thread.start()
    try:
        controller.app.tasks["steps.note"].run = done.set
        wait_until(lambda: is_open(consumer), TIMEOUT, "a connection")
        controller.app.send_task("steps.note")
        assert done.wait(TIMEOUT)
    finally:
        consumer.stop()
        thread.join(TIMEOUT)
        for step in reversed(controller.blueprint.steps):
            step.stop(controller)
    assert not thread.is_alive()
    assert not is_open(consumer)


def test_callback_scheduled_in_last_loop_iteration_runs(make_consumer: Callable[[], BrokerConsumer]) -> None:
    """``max_running`` permits are released this way."""
    consumer = make_consumer()
    sources: list[object] = []

    def end() -> None:
        consumer.stop()
        consumer.call_soon(lambda: sources.append(consumer.source))

    consumer.call_soon(end)
    consumer.run()
    assert sources == [None]
