"""Agents: isolation of faulty ones, the throttle rule, and the step's start/stop contract."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from greenworker.app.app import App
from greenworker.base.resources import resident_bytes
from greenworker.consumer import actor as actor_module
from greenworker.consumer.actor import BUILTIN_AGENTS, Actor, ActorThread, Agent, find_agent
from greenworker.consumer.consumer import Consumer
from greenworker.consumer.throttle import Load, ThrottleRule
from greenworker.errors import BrokerError, SettingsError
from greenworker.settings import load_settings
from greenworker.worker.controller import WorkController
from greenworker.worker.steps import STEPS
from tests.support.bootsteps.stress import stress_step
from tests.support.polling import wait_until

TIMEOUT = 5.0


class Noting(Actor):
    """Records its calls. ``act`` raises the exceptions in ``faults``, one per call."""

    interval = 0.001

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.faults: list[BaseException] = []
        self.goes_on = threading.Event()
        self.goes_on.set()

    def start(self) -> None:
        self.calls.append("start")

    def act(self) -> None:
        self.calls.append("act")
        if self.faults:
            raise self.faults.pop()
        assert self.goes_on.wait(TIMEOUT)

    def stop(self) -> None:
        self.calls.append("stop")


@pytest.fixture
def noting() -> Iterator[tuple[Noting, ActorThread]]:
    actor = Noting()
    thread = ActorThread("noting", actor)
    yield actor, thread
    actor.goes_on.set()
    thread.stop()


def test_start_act_stop_in_order(noting: tuple[Noting, ActorThread]) -> None:
    actor, thread = noting
    for _ in range(2):
        thread.start()
        thread.start()
        wait_until(lambda: actor.calls.count("act") >= 3, TIMEOUT)
        thread.stop()
        thread.stop()
        assert actor.calls[:4] == ["start", "act", "act", "act"]
        assert (actor.calls.count("start"), actor.calls[-1]) == (1, "stop")
        actor.calls.clear()


def test_failing_agent_is_logged_and_retried(
    noting: tuple[Noting, ActorThread], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    actor, thread = noting
    actor.faults = [SystemExit(3), ValueError("a fault")]
    thread.start()
    wait_until(lambda: actor.calls.count("act") >= 3, TIMEOUT)
    thread.stop()
    failures = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert [str(record.exc_info[1]) for record in failures if record.exc_info] == ["a fault", "3"]
    assert "Agent noting failed; retrying in" in failures[0].getMessage()


def test_broker_error_is_logged_as_warning_without_traceback(
    noting: tuple[Noting, ActorThread], caplog: pytest.LogCaptureFixture
) -> None:
    actor, thread = noting
    actor.faults = [BrokerError("connection refused")]
    thread.start()
    wait_until(lambda: actor.calls.count("act") >= 2, TIMEOUT)
    thread.stop()
    [warning] = caplog.records
    assert (warning.levelname, warning.exc_info) == ("WARNING", None)
    assert warning.getMessage().endswith("connection refused")


def test_hung_agent_is_abandoned_and_never_run_twice_concurrently(
    noting: tuple[Noting, ActorThread], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    actor, thread = noting
    monkeypatch.setattr(actor_module, "STOP_TIMEOUT", 0.05)
    actor.goes_on.clear()
    thread.start()
    wait_until(lambda: actor.calls == ["start", "act"], TIMEOUT)
    thread.stop()
    assert "did not stop within 0.05 s" in caplog.text
    thread.start()
    assert actor.calls == ["start", "act"], "a second thread runs it"
    actor.goes_on.set()
    wait_until(lambda: actor.calls.count("act") >= 3, TIMEOUT, "it goes on")


def test_builtin_agents_can_be_loaded() -> None:
    assert all(issubclass(find_agent(name), Actor) for name in BUILTIN_AGENTS)


@pytest.mark.parametrize("name", ["no.such:Thing", "json:Nothing", "json:JSONDecoder", "json:loads", ".json:loads"])
def test_invalid_agent_name_raises_settings_error(name: str) -> None:
    with pytest.raises(SettingsError, match=rf"\[agent\] class: {name}: expected module:Class"):
        find_agent(name)


# --- throttle -------------------------------------------------------------------------------------------------------

BUSY_AND_LATE = [0.1] * 100
BUSY = [0.035] * 100
IDLE = [0.0005] * 100
ONE_BLOCKS = [0.0005] * 85 + [1.0] * 15


@pytest.mark.parametrize(
    ("late", "memory", "slots", "used", "expected"),
    [
        (BUSY_AND_LATE, 0, 1_000, 1_000, 800),
        (BUSY_AND_LATE, 0, 1_000, 500, 400),
        (BUSY_AND_LATE, 0, 1_000, 0, 200),
        (BUSY_AND_LATE, 0, 800, 1_000, 640),  # more tasks are still running than there are slots
        (BUSY_AND_LATE, 0, 1, 1, 1),
        (BUSY, 0, 500, 500, 500),
        (ONE_BLOCKS, 0, 500, 500, 500),  # fewer slots would not help
        (IDLE, 0, 100, 100, 126),
        (IDLE, 0, 100, 60, 100),
        ([], 0, 100, 100, 126),  # the thread pool has no lag measurements
        (IDLE, 90, 1_000, 1_000, 800),
        (IDLE, 90, 110, 110, 100),
        (IDLE, 90, 80, 80, 80),  # shrinking further would not fix a leak
        (IDLE, 70, 100, 100, 100),
    ],
)
def test_throttle_sets_slots_from_lag_and_memory(
    late: list[float], memory: int, slots: int, used: int, expected: int
) -> None:
    rule = ThrottleRule(lag_limit=0.05, memory_limit=100)
    assert rule.target_slots(Load(late, late, memory, wanted=1_000, slots=slots, used=used)) == expected


def test_throttle_does_not_restore_slots_soon_after_lag() -> None:
    load = Load(IDLE, IDLE + BUSY_AND_LATE + IDLE, 0, wanted=1_000, slots=100, used=100)
    assert ThrottleRule(lag_limit=0.05).target_slots(load) == 100


def test_resident_bytes_is_plausible() -> None:
    assert 10_000_000 < resident_bytes() < 10_000_000_000


# --- the step -------------------------------------------------------------------------------------------------------


@pytest.fixture
def make_consumer(tmp_path: Path) -> Iterator[Callable[[], Consumer]]:
    """Return a factory for consumers connected to the embedded broker."""
    controllers: list[WorkController] = []

    def make() -> Consumer:
        overrides = {
            ("worker", "pool"): "threads",
            ("agent", "class"): "backlog, throttle",
            ("broker", "url"): f"sqlite:///{tmp_path}/broker.db",
        }
        app = App("agents", settings=load_settings(overrides=overrides, environ={}))
        controllers.append(WorkController(app, app.settings, STEPS))
        consumer = controllers[-1].consumer
        consumer.blueprint.step("connection").start(consumer)
        return consumer

    yield make
    for controller in controllers:
        controller.consumer.blueprint.step("connection").stop(controller.consumer)
        controller.blueprint.step("consumer").stop(controller)


def test_agent_step_keeps_start_stop_contract(make_consumer: Callable[[], Consumer]) -> None:
    def running(consumer: Consumer) -> bool:
        return sum(thread.name in ("agent backlog", "agent throttle") for thread in threading.enumerate()) == 2

    stress_step(Agent, make_consumer, running)
