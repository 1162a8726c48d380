"""Remote control of a worker that has all its hands full."""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from greenworker.app.remote.control import Control
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, LIGHT, OpenScene

pytestmark = [pytest.mark.full, pytest.mark.timeout(180)]

SLOTS = 1_000
NODE = "busy@lab"
LONG = 20.0  # seconds; nothing that is answered may take so long


@contextmanager
def busy_worker(broker: str, open_scene: OpenScene, seconds: float = 2.0) -> Iterator[Control]:
    """A client of a worker whose slots stay busy for 30 times ``seconds``, with tasks that mostly wait."""
    scene = open_scene(broker, app=LIGHT, worker={"concurrency": SLOTS}, log={"tasks": "DEBUG"})
    with scene.worker(arguments=["-n", NODE]) as worker, scene.client.control.connected() as control:
        scene.send("fetch", seconds, count=30 * SLOTS)
        wait_until(lambda: control.inspect(NODE, LONG).stats()["pool"]["busy"] == SLOTS)
        yield control
        assert control.inspect(NODE, LONG).stats()["pool"]["waiting"], "the tasks did not last"
        worker.kill()


@pytest.mark.timing
@pytest.mark.parametrize("broker", BROKERS)
def test_ping_while_every_slot_is_busy(broker: str, open_scene: OpenScene) -> None:
    with busy_worker(broker, open_scene) as control:
        took = []
        for _ in range(300):
            began = time.monotonic()
            assert control.ping([NODE], LONG)
            took.append(time.monotonic() - began)
    percentiles = statistics.quantiles(took, n=100)
    print(f"{broker}: ping p50 {percentiles[49] * 1e3:.0f} ms, p99 {percentiles[98] * 1e3:.0f} ms")
    assert percentiles[98] < 0.2


@pytest.mark.parametrize("broker", BROKERS)
def test_a_thousand_queues_come_and_go(broker: str, open_scene: OpenScene) -> None:
    with busy_worker(broker, open_scene, seconds=10.0) as control:
        for _ in range(500):
            added = control.add_consumer("mail", destination=[NODE], reply=True, timeout=LONG)
            cancelled = control.cancel_consumer("mail", destination=[NODE], reply=True, timeout=LONG)
            assert added == [{NODE: {"ok": "add consumer mail"}}]
            assert cancelled == [{NODE: {"ok": "no longer consuming from mail"}}]
        assert [queue["name"] for queue in control.inspect(NODE, LONG).active_queues()] == ["celery"]
