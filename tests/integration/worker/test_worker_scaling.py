"""A real worker with more tasks than slots: autoscaling, and the agents that measure and throttle."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

import pytest

from greenworker.watchdog.lag import percentile
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, OpenScene, Scene
from tests.support.task_modules.worker_parts import WATCH
from tests.support.worker import Worker

AGENT = "tests.support.task_modules.worker_parts:QuickBacklog"


class Watched:
    """A worker that records its state in a file. ``states`` are the records so far."""

    def __init__(self, scene: Scene, agent: Mapping[str, object], **worker: object) -> None:
        self._file = scene.folder / "states"
        quiet = {"tasks": "DEBUG"}
        self.worker: Worker = scene.worker(worker=worker, agent=agent, log=quiet, environ={WATCH: str(self._file)})

    @property
    def states(self) -> list[dict[str, Any]]:
        text = self._file.read_text() if self._file.exists() else ""
        return [json.loads(line) for line in text[: text.rfind("\n") + 1].splitlines()]

    @property
    def state(self) -> dict[str, Any]:
        """The latest state. Waits for the first one."""
        wait_until(lambda: self.states, 5.0, "the worker to write down its state")
        return self.states[-1]


@pytest.mark.parametrize(
    "broker", ["rabbitmq", *(pytest.param(broker, marks=pytest.mark.full) for broker in ("redis", "sqlite"))]
)
@pytest.mark.timing  # the client must send faster than the worker runs them
def test_burst_grows_pool_and_is_measured_as_backlog(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker)
    watched = Watched(scene, {"class": AGENT}, autoscale="200,5")
    with watched.worker as worker:
        scene.send("counted", 0.5, count=1_000)
        wait_until(lambda: watched.state["busy"] == 200, 15.0, "all slots are taken", lambda: watched.state)
        wait_until(lambda: watched.state["done"] == 1_000, 30.0, "all have run", lambda: watched.state)
        states = watched.states
        assert worker.stop() == 0
        assert "gevent, 5 to 200 slots" in worker.output
    assert states[0]["slots"] == 5
    assert max(state["slots"] for state in states) == 200
    gauges = [state["agents"][AGENT] for state in states if state["agents"][AGENT]]
    assert max(gauge["depths"]["celery"] for gauge in gauges) > 200
    assert max(gauge["ages"]["celery"] or 0.0 for gauge in gauges) >= 1.0
    assert states[-1]["pressure"] == max(gauge["pressure"] for gauge in gauges) > 1.0


@pytest.mark.timing
@pytest.mark.full
@pytest.mark.timeout(180)
@pytest.mark.parametrize("broker", BROKERS)
def test_pool_grows_to_500_slots_within_two_seconds_and_shrinks_without_interrupting_tasks(
    broker: str, open_scene: OpenScene, capsys: pytest.CaptureFixture[str]
) -> None:
    scene = open_scene(broker)
    watched = Watched(scene, {}, autoscale="500,10")
    with watched.worker as worker:
        assert watched.state["slots"] == 10
        began = time.monotonic()
        scene.send("counted", 1.0, count=5_000)
        wait_until(lambda: watched.state["done"] == 5_000, 30.0, "all have run", lambda: watched.state)
        scene.send("counted", 35.0, count=60)  # run while the pool shrinks
        wait_until(lambda: watched.state["slots"] < 100, 40.0, "slots are given up", lambda: watched.state)
        assert watched.state["busy"] == 60
        wait_until(lambda: watched.state["done"] == 5_060, 40.0, "those that ran meanwhile end", lambda: watched.state)
        states = watched.states
        assert worker.stop() == 0
    grown_after = next(state["at"] for state in states if state["busy"] == 500) - began
    with capsys.disabled():
        print(f"\n{broker}: 500 tasks run {grown_after:.2f} s after the burst began", end="", flush=True)
    assert grown_after < 2.0


@pytest.mark.timing
@pytest.mark.full
@pytest.mark.timeout(400)
def test_throttle_keeps_loop_lag_low_at_little_cost(open_scene: OpenScene, capsys: pytest.CaptureFixture[str]) -> None:
    """Nine in ten tasks wait, and one computes for 20 ms. Compares backlogged workers with and without throttle."""
    free = measure_mix(open_scene("rabbitmq"), {})
    throttled = measure_mix(open_scene("rabbitmq"), {"class": "throttle"})
    with capsys.disabled():
        print(f"\nfree: {free}\nthrottled: {throttled}", end="", flush=True)
    assert throttled.p99 < 0.05
    assert throttled.rate >= 0.8 * free.rate
    assert throttled.resizes <= 6


class Measured(NamedTuple):
    """One minute of a worker in steady state: tasks per second, and lag in seconds (``lag_probe``)."""

    rate: float
    p50: float
    p99: float
    resizes: int


def measure_mix(scene: Scene, agent: dict[str, object]) -> Measured:
    scene.send("mix", count=60_000)
    watched = Watched(scene, agent, shutdown_timeout=5)
    with watched.worker:
        begin = watched.state["at"] + 40.0
        wait_until(lambda: watched.state["at"] > begin + 60.0, 150.0, "a minute to be over")
        states = [state for state in watched.states if state["at"] > begin]
    first, last, late = states[0], states[-1], [late for state in states for late in state["late"]]
    resizes = [state["agents"].get("throttle", {}).get("resizes", 0) for state in (first, last)]
    rate = (last["done"] - first["done"]) / (last["at"] - first["at"])
    return Measured(round(rate), percentile(late, 0.5), percentile(late, 0.99), resizes[1] - resizes[0])
