"""Boot steps written for Celery, on each broker: in a Celery project, and in an App with only the imports changed."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

import pytest
from kombu import Producer

from greenworker.app.services import connection_options
from greenworker.broker.drivers import open_any
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, OpenScene, Scene, node
from tests.support.worker import Worker

pytestmark = [pytest.mark.quick_cases("rabbitmq"), pytest.mark.environment("scene")]

PROJECT = "tests.support.projects.steps_app:app"


def post(scene: Scene, queue: str, *bodies: str) -> None:
    """Publish raw messages, as another program would."""
    settings = scene.client.settings
    with open_any(settings.broker.url, connection_options(settings)) as connection:
        producer = Producer(connection)  # type: ignore[no-untyped-call]
        for body in bodies:
            producer.publish(body, routing_key=queue, serializer="json")


def noted(scene: Scene, event: str, key: str = "body") -> list[Any]:
    return [line.get(key) for line in scene.journal.lines() if line.get("event") == event]


def wait_noted(scene: Scene, event: str, count: int, key: str = "body") -> list[Any]:
    wait_until(lambda: len(noted(scene, event)) >= count, 20, f"{count} times {event}", scene.journal.lines)
    return noted(scene, event, key)


def wait_for_note(scene: Scene, event: str, value: Any, key: str = "body") -> None:
    """Wait for ``value``, ignoring earlier ones: a message whose ack was lost is redelivered."""
    wait_until(lambda: value in noted(scene, event, key), 20, f"{event} {value}", scene.journal.lines)


QUICK = {("rabbitmq", "celery"), ("redis", "greenworker"), ("sqlite", "celery")}
CASES = [
    pytest.param(case, id="-".join(case), marks=[] if case in QUICK else pytest.mark.full)
    for case in itertools.product(BROKERS, ("greenworker", "celery"))
]


@pytest.fixture(params=CASES)
def scene(request: pytest.FixtureRequest, open_scene: OpenScene) -> Iterator[Scene]:
    broker, library = request.param
    scene: Scene = open_scene(broker, app=PROJECT, broker={"reconnect_delay": "0.1s", "reconnect_delay_max": "0.2s"})
    scene.library = library  # type: ignore[attr-defined]
    return scene


def worker_of(scene: Scene, url: str) -> Worker:
    variables = {"STEPS_FOR": scene.library, "STEPS_BROKER": url, "STEPS_CUT": str(scene.folder / "cut")}  # type: ignore[attr-defined]
    return scene.worker(environ=variables, broker={"url": url}, log={"format": "text"})


def test_celery_boot_steps_start_consume_and_stop(scene: Scene) -> None:
    """Covers a server that is down at startup and again later, a failing handler, and shutdown."""
    with worker_of(scene, scene.url) as worker:
        assert noted(scene, "start", "number").count(2) == 1, "it has started again"
        worker.wait_for_line("Shaky.*could not start at line .*ConnectionResetError: the server is away")
        assert set(wait_noted(scene, "alive", 2, "host")) == {node("worker")}
        post(scene, "parcels", "first", "bad", "last")
        post(scene, "letters", "dear")
        scene.client.send_task("steps.add", (1, 2))
        assert wait_noted(scene, "letter", 1) == ["dear"]
        assert wait_noted(scene, "added", 1, "sum") == [3]
        wait_until(lambda: "last" in noted(scene, "parcel") and noted(scene, "parcel").count("bad") == 2, 20, "parcels")
        worker.wait_for_line("a message handler failed: ValueError: a bad parcel")
        before = noted(scene, "close", "step")
        assert worker.stop() == 0
        assert before == []
        assert noted(scene, "close", "step") == ["letters"]
        assert noted(scene, "stop", "step")[-2:] == ["letters", "alive"]


@pytest.mark.full
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_step_gets_the_hub_with_each_connection_if_it_does_in_celery(open_scene: OpenScene, pool: str) -> None:
    scene = open_scene("redis", app=PROJECT, broker={"reconnect_delay": "0.1s", "reconnect_delay_max": "0.2s"})
    variables = {"STEPS_FOR": "celery", "STEPS_BROKER": scene.url, "STEPS_CUT": str(scene.folder / "cut")}
    with scene.worker(environ=variables, arguments=["-P", pool]):
        wait_noted(scene, "alive", 5)
        if pool == "gevent":
            assert noted(scene, "tick") == []
            return
        before = len(noted(scene, "tick"))
        assert set(wait_noted(scene, "tick", before + 10, "life")[before:]) == {1}  # none from the first start
        assert len(noted(scene, "soon")) == 2


def test_worker_survives_disconnect_while_steps_start(scene: Scene) -> None:
    """Both at startup and after a reconnect."""
    if scene.url.startswith("sqlite"):
        pytest.skip("a file has no connection to cut")
    proxy, wanted = scene.proxy(), scene.folder / "cut"
    worker = worker_of(scene, scene.through(proxy))
    wanted.touch()
    worker.launch()
    try:
        seen = 0
        for life in (1,) if scene.url.startswith("postgresql") else (1, 2):  # there, a cut restarts no step
            seen = len(wait_noted(scene, "cut me", seen + 1))
            proxy.cut()
            wanted.unlink()
            scene.client.send_task("steps.add", (life, life))
            wait_for_note(scene, "added", 2 * life, "sum")
            post(scene, "parcels", f"parcel {life}")
            wait_for_note(scene, "parcel", f"parcel {life}")
            wanted.touch()
            proxy.cut()
        wanted.unlink()
        assert worker.stop() == 0
    finally:
        worker.kill()
