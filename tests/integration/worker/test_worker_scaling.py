"""A real worker with more tasks than slots: autoscaling, and the agents that measure and throttle."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

import pytest

from greenworker.execution.watchdog.lag import percentile
from tests.support import speed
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
def test_burst_grows_pool_and_is_measured_as_backlog(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker)
    watched = Watched(scene, {"class": AGENT}, autoscale="200,5")
    with watched.worker as worker:
        scene.send("counted", 0.5, count=1_000)
        wait_until(lambda: watched.state["done"] == 1_000, 60.0, "all have run", lambda: watched.state)
        states = watched.states
        assert worker.stop() == 0
        assert "gevent, 5 to 200 slots" in worker.output
    assert states[0]["slots"] == 5
    assert 5 < max(state["slots"] for state in states) <= 200
    # There is a backlog only if the client sends faster than the worker runs them.
    speed.at_least(max(state["busy"] for state in states), 200, "busy slots")
    gauges = [state["agents"][AGENT] for state in states if state["agents"][AGENT]]
    speed.at_least(max(gauge["depths"]["celery"] for gauge in gauges), 201, "messages in the backlog")
    speed.at_least(max(gauge["ages"]["celery"] or 0.0 for gauge in gauges), 1.0, "age of the backlog")
    assert states[-1]["pressure"] == max(gauge["pressure"] for gauge in gauges)
    speed.at_least(states[-1]["pressure"], 1.001, "pressure")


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
        wait_until(lambda: watched.state["done"] == 5_000, 60.0, "all have run", lambda: watched.state)
        scene.send("counted", 35.0, count=60)  # run while the pool shrinks
        wait_until(lambda: watched.state["slots"] < 100, 40.0, "slots are given up", lambda: watched.state)
        speed.at_least(watched.state["busy"], 60, "tasks that still run when the pool has shrunk")
        wait_until(lambda: watched.state["done"] == 5_060, 40.0, "those that ran meanwhile end", lambda: watched.state)
        states = watched.states
        assert worker.stop() == 0
    grown_after = next((state["at"] for state in states if state["busy"] == 500), math.inf) - began
    with capsys.disabled():
        print(f"\n{broker}: 500 tasks run {grown_after:.2f} s after the burst began", end="", flush=True)
    speed.at_most(grown_after, 2.0, "seconds to grow")


@pytest.mark.scale
@pytest.mark.timeout(400)
def test_throttle_keeps_loop_lag_low_at_little_cost(open_scene: OpenScene, capsys: pytest.CaptureFixture[str]) -> None:
    """Nine in ten tasks wait, and one computes for 20 ms. Compares backlogged workers with and without throttle."""
    free = measure_mix(open_scene("rabbitmq"), {})
    throttled = measure_mix(open_scene("rabbitmq"), {"class": "throttle"})
    with capsys.disabled():
        print(f"\nfree: {free}\nthrottled: {throttled}", end="", flush=True)
    speed.at_most(throttled.p99, 0.05, "p99 of the lag")
    speed.at_least(throttled.rate, 0.8 * free.rate, "tasks a second")
    speed.at_most(throttled.resizes, 6, "resizes")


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
