"""Remote control of a worker whose slots are all busy."""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from greenworker.app.remote.control import Control
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, LIGHT, OpenScene

pytestmark = [pytest.mark.full, pytest.mark.timeout(180)]

SLOTS = 1_000
NODE = "busy@lab"
LONG = 20.0  # seconds; the timeout for every reply


@contextmanager
def busy_worker(broker: str, open_scene: OpenScene, seconds: float = 2.0) -> Iterator[Control]:
    """Yield a control client for a worker whose slots stay busy with I/O-bound tasks for 30 times ``seconds``."""
    scene = open_scene(broker, app=LIGHT, worker={"concurrency": SLOTS}, log={"tasks": "DEBUG"})
    with scene.worker(arguments=["-n", NODE]) as worker, scene.client.control.connected() as control:
        scene.send("fetch", seconds, count=30 * SLOTS)
        wait_until(lambda: control.inspect(NODE, LONG).stats()["pool"]["busy"] == SLOTS)
        yield control
        assert control.inspect(NODE, LONG).stats()["pool"]["waiting"], "the tasks did not last"
        worker.kill()


@pytest.mark.parametrize("broker", BROKERS)
def test_ping_is_fast_while_all_slots_are_busy(broker: str, open_scene: OpenScene) -> None:
    with busy_worker(broker, open_scene) as control:
        took = []
        for _ in range(300):
            began = time.monotonic()
            assert control.ping([NODE], LONG)
            took.append(time.monotonic() - began)
    percentiles = statistics.quantiles(took, n=100)
    print(f"{broker}: ping p50 {percentiles[49] * 1e3:.0f} ms, p99 {percentiles[98] * 1e3:.0f} ms")
    speed.at_most(percentiles[98], 0.2, "p99 of the seconds for a ping")


@pytest.mark.timeout(360)  # as long as its tasks last; beside other tests, the rounds alone can take two minutes
@pytest.mark.parametrize("broker", BROKERS)
def test_busy_worker_adds_and_cancels_consumer_repeatedly(broker: str, open_scene: OpenScene) -> None:
    with busy_worker(broker, open_scene, seconds=10.0) as control:
        for _ in range(500):
            added = control.add_consumer("mail", destination=[NODE], reply=True, timeout=LONG)
            cancelled = control.cancel_consumer("mail", destination=[NODE], reply=True, timeout=LONG)
            assert added == [{NODE: {"ok": "add consumer mail"}}]
            assert cancelled == [{NODE: {"ok": "no longer consuming from mail"}}]
        assert [queue["name"] for queue in control.inspect(NODE, LONG).active_queues()] == ["celery"]
