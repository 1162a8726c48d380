"""Agents: an agent of any behaviour costs nobody else anything; the rule of throttle; the step's start and stop."""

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
from tests.support.polling import wait_until
from tests.support.stress import stress_step

TIMEOUT = 5.0


class Noting(Actor):
    """Notes what is called; raises while ``faults`` has something to raise."""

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


def test_one_that_fails_is_tried_again(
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


def test_a_broker_that_is_away_is_one_line(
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


def test_one_that_hangs_is_left_behind_and_never_doubled(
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


def test_shipped_agents_are_there() -> None:
    assert all(issubclass(find_agent(name), Actor) for name in BUILTIN_AGENTS)


@pytest.mark.parametrize("name", ["no.such:Thing", "json:Nothing", "json:JSONDecoder", "json:loads", ".json:loads"])
def test_a_name_that_is_no_agent(name: str) -> None:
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
        (BUSY_AND_LATE, 0, 800, 1_000, 640),  # some still run that have no slot any more
        (BUSY_AND_LATE, 0, 1, 1, 1),
        (BUSY, 0, 500, 500, 500),
        (ONE_BLOCKS, 0, 500, 500, 500),  # fewer slots would not help
        (IDLE, 0, 100, 100, 126),
        (IDLE, 0, 100, 60, 100),
        ([], 0, 100, 100, 126),  # a pool of threads: no lag is known
        (IDLE, 90, 1_000, 1_000, 800),
        (IDLE, 90, 110, 110, 100),
        (IDLE, 90, 80, 80, 80),  # what leaks is not mended by fewer still
        (IDLE, 70, 100, 100, 100),
    ],
)
def test_what_can_be_borne(late: list[float], memory: int, slots: int, used: int, expected: int) -> None:
    rule = ThrottleRule(lag_limit=0.05, memory_limit=100)
    assert rule.target_slots(Load(late, late, memory, wanted=1_000, slots=slots, used=used)) == expected


def test_slots_are_given_back_after_a_calm() -> None:
    load = Load(IDLE, IDLE + BUSY_AND_LATE + IDLE, 0, wanted=1_000, slots=100, used=100)
    assert ThrottleRule(lag_limit=0.05).target_slots(load) == 100


def test_resident_bytes_are_those_of_this_process() -> None:
    assert 10_000_000 < resident_bytes() < 10_000_000_000


# --- the step -------------------------------------------------------------------------------------------------------


@pytest.fixture
def make_consumer(tmp_path: Path) -> Iterator[Callable[[], Consumer]]:
    """Makes consumers that are connected to the embedded broker."""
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


def test_step(make_consumer: Callable[[], Consumer]) -> None:
    def running(consumer: Consumer) -> bool:
        return sum(thread.name in ("agent backlog", "agent throttle") for thread in threading.enumerate()) == 2

    stress_step(Agent, make_consumer, running)
