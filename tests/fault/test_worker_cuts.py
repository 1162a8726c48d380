"""Dropped, frozen or refused connections: the cases that the promises in tests/support/reliability leave out."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support import speed
from tests.support.polling import wait_until
from tests.support.scene import OpenScene
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import RabbitMQ

LOST = "Connection to the broker lost"
full = pytest.mark.full


@pytest.fixture
def proxy(rabbitmq: RabbitMQ) -> Iterator[Proxy]:
    with Proxy(rabbitmq.port) as between:
        yield between


def through(proxy: Proxy, rabbitmq: RabbitMQ, url: str) -> str:
    return url.replace(f":{rabbitmq.port}/", f":{proxy.port}/")


@pytest.mark.parametrize(("pool", "kind"), [("gevent", "classic"), pytest.param("threads", "quorum", marks=full)])
def test_task_that_finishes_while_disconnected_sends_its_link_later_and_runs_once(
    pool: str, kind: str, proxy: Proxy, rabbitmq: RabbitMQ, open_scene: OpenScene
) -> None:
    scene = open_scene(kind, worker={"pool": pool, "concurrency": 20})
    with scene.worker(broker={"url": through(proxy, rabbitmq, scene.url)}) as worker:
        link = scene.client.signature("tests.linked", kwargs={"which": "link"})
        gate = scene.folder / "gate"
        ids = scene.send("held", str(gate), count=10, link=link)
        wait_until(lambda: len(scene.ids("begin")) == 10)
        proxy.refuse()
        proxy.cut()
        worker.wait_for_line(LOST)
        gate.touch()
        worker.wait_for_line("Dropping the replacement of a message from queue celery", count=10)
        proxy.refuse(False)
        wait_until(lambda: len(scene.ids("link")) >= 10, 20.0, "all links have run")
        wait_until(lambda: scene.waiting() == 0)
        assert worker.stop() == 0
    assert scene.waiting() == 0, "every message was acked"
    assert sorted(scene.ids("begin")) == sorted(ids)
    assert len(scene.ids("link")) == 10


@pytest.mark.full
def test_idle_worker_exits_promptly_when_its_broker_is_frozen(
    proxy: Proxy, rabbitmq: RabbitMQ, open_scene: OpenScene
) -> None:
    scene = open_scene("classic")
    with scene.worker(broker={"url": through(proxy, rabbitmq, scene.url)}) as worker:
        proxy.freeze()
        with speed.within(9.0, "seconds to stop"):  # it would wait for 10 s if there had been acks
            assert worker.stop() == 0


@pytest.mark.full
@pytest.mark.parametrize("pool", ["gevent", "threads"])
def test_broker_that_comes_up_after_the_worker(
    pool: str, proxy: Proxy, rabbitmq: RabbitMQ, open_scene: OpenScene
) -> None:
    scene = open_scene("classic", worker={"pool": pool})
    proxy.refuse()
    worker = scene.worker(broker={"url": through(proxy, rabbitmq, scene.url)})
    worker.launch()
    try:
        worker.wait_for_line("Cannot connect", 20.0, count=3)
        proxy.refuse(False)
        worker.wait_for_line(r"\bready\b")
        (task,) = scene.send("work")
        wait_until(lambda: scene.ids("end") == [task], what="the task")
        assert worker.stop() == 0
    finally:
        worker.kill()
