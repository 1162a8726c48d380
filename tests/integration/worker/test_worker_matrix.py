"""Every pool on every broker runs tasks with the expected loop, and has the capabilities that it declares."""

from __future__ import annotations

import signal
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import fields
from itertools import product

import pytest

from greenworker.pool.base import CAPABILITIES
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene
from tests.support.tiers import quick_only

pytestmark = pytest.mark.every_environment

POOLS = ("gevent", "eventlet", "threads", "solo")
SERVERS = ("rabbitmq", "redis")
# Most other tests run gevent, on both servers.
QUICK_CELLS = (
    ("eventlet", "rabbitmq"),
    ("eventlet", "redis"),
    ("threads", "rabbitmq"),
    ("solo", "redis"),
    ("gevent", "redis"),
)


# With one slot and a prefetch of 1, each message arrives after the previous ack. SHORTEST_POLL is the shortest delay
# that polling anywhere in between would add: Celery's loop waits 0.1 s, and ours (the event loop, upkeep and the
# replacer) wait a second.
ONE_AT_A_TIME = {"concurrency": 1, "prefetch_multiplier": 1}
SHORTEST_POLL = 0.1


def check_cell(scene: Scene, cell: list[str]) -> None:
    """Check that the worker runs all kinds of tasks without polling delays. Record its loop in ``cell``."""
    cell[2] = "FAILED"
    loop = "asynloop" if cell[0] in {"threads", "solo"} and cell[1] != "sqlite" else "synloop"
    ids = scene.send_each("add", [(number,) for number in range(30)])
    ids += scene.send("flaky", 1) + scene.send("async_add", 1) + scene.send("add", 1, countdown=1)
    notes = scene.wait_notes(34, *ids)
    assert Counter(note["task"] for note in notes) == {"tests.add": 31, "tests.flaky": 2, "tests.async_add": 1}
    assert f"loop     {loop}" in scene.workers[0].output
    # Half of these are empty. The others finish while the loop is waiting again.
    many = scene.send("add", 1, count=100) + scene.send("work", 0.002, count=100)
    at = [note["at"] for note in scene.wait_notes(300, *many, timeout=60.0)]
    each = (at[-1] - at[0]) / len(many)
    speed.at_most(each, SHORTEST_POLL / 4, "seconds a task")
    cell[2] = loop + (", kombu's hub" if loop == "asynloop" else ", no hub")


@pytest.mark.quick_cases("eventlet-redis", "threads-rabbitmq")
@pytest.mark.parametrize(("pool", "broker"), quick_only(product(POOLS, SERVERS), *QUICK_CELLS))
def test_pool_runs_tasks_on_broker(
    pool: str, broker: str, open_scene: OpenScene, request: pytest.FixtureRequest
) -> None:
    cell = [pool, broker, f"not run: {broker} is not here"]
    request.node.user_properties.append(("matrix", cell))
    scene = open_scene(broker, worker={"pool": pool, **ONE_AT_A_TIME})
    [worker] = scene.start("worker")
    check_cell(scene, cell)
    assert worker.stop() == 0


@pytest.fixture(scope="module", params=POOLS)
def embedded(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[tuple[str, Scene]]:
    """Each pool on the embedded broker, with one worker shared by the following tests."""
    worker = {"pool": request.param, "shutdown_timeout": "300ms", **ONE_AT_A_TIME}
    with open_module_scene(results=True, worker=worker) as scene:
        scene.start("worker")
        yield request.param, scene


def skip_without(pool: str, capability: str) -> None:
    """Skip the test if the capability table says that the pool lacks ``capability``."""
    assert capability in {field.name for field in fields(CAPABILITIES[pool])}
    if not getattr(CAPABILITIES[pool], capability):
        pytest.skip(f"pool/base.CAPABILITIES[{pool!r}]: {capability}=False")


def test_pool_runs_tasks_on_embedded_broker(embedded: tuple[str, Scene], request: pytest.FixtureRequest) -> None:
    pool, scene = embedded
    cell = [pool, "sqlite", ""]
    request.node.user_properties.append(("matrix", cell))
    check_cell(scene, cell)


def test_pool_enforces_time_limits(embedded: tuple[str, Scene]) -> None:
    pool, scene = embedded
    skip_without(pool, "limits")
    hard, soft = scene.call("hard"), scene.call("soft")
    assert type(hard.get(timeout=10, propagate=False)).__name__ == "TimeLimitExceeded"
    assert soft.get(timeout=10) == "cleaned up"


def test_pool_requeues_running_task_at_shutdown(embedded: tuple[str, Scene]) -> None:
    pool, scene = embedded
    skip_without(pool, "terminate")
    [worker] = scene.workers
    [task] = scene.send("tidy", 60)
    scene.wait_notes(1, task)
    began = time.monotonic()
    assert worker.stop(signal.SIGTERM) == 75
    assert time.monotonic() - began < 10
    worker.start()
    wait_until(lambda: scene.events(task).count("begin") == 2, what="the task has begun again")
    assert {note["retries"] for note in scene.notes(task)} == {0}
    worker.send(signal.SIGQUIT)
    assert worker.wait() == 75
