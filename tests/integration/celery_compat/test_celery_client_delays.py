"""ETAs from a Celery client on quorum queues: it sends to delay exchanges that the worker declares and binds."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import kombu
import pytest

from tests.support.polling import wait_until
from tests.support.projects.sites import celery_site_worker, site_worker
from tests.support.scene import OpenScene, amqp_channel


@pytest.mark.parametrize(
    ("exchange_type", "routing_key"), [("topic", "orders.new"), pytest.param("direct", "mail", marks=pytest.mark.full)]
)
def test_eta_on_quorum_queue_is_honored(exchange_type: str, routing_key: str, open_scene: OpenScene) -> None:
    """The broker delays the task, except with a direct exchange, where the worker does. It runs once, when due."""
    exchange = kombu.Exchange("shop", type=exchange_type)
    arguments = {"x-queue-type": "quorum"}
    queue = kombu.Queue("mail", exchange, routing_key=routing_key, queue_arguments=arguments)
    mail = {"type": "quorum", "exchange": "shop", "exchange_type": exchange_type, "routing_key": routing_key}
    scene = open_scene("rabbitmq", worker={"queues": "mail"}, **{"queue mail": mail})
    client = scene.new_celery(task_queues=[queue], task_default_queue="mail")
    with scene.worker() as worker:
        due = datetime.now(UTC) + timedelta(seconds=3)
        delayed = client.send_task("tests.told", ["later"], eta=due, queue="mail").id
        scene.wait_notes(1, client.send_task("tests.told", ["now"], queue="mail").id)
        assert not scene.notes(delayed), "it ran at once"
        scene.wait_notes(1, delayed)
        assert datetime.now(UTC) >= due
        assert worker.stop() == 0
    assert len(scene.notes(delayed)) == 1


@pytest.mark.parametrize(
    "runner",
    ["greenworker", *(pytest.param(each, marks=pytest.mark.full) for each in ("several processes", "celery"))],
)
@pytest.mark.parametrize(("consumed", "other"), [("safe", "plain"), ("plain", "safe")])
def test_a_countdown_from_worker_ready_reaches_every_queue_of_a_project_with_a_quorum_queue(
    runner: str, consumed: str, other: str, open_scene: OpenScene
) -> None:
    scene = open_scene("rabbitmq")
    make = celery_site_worker if runner == "celery" else site_worker
    flags = ["--processes", "2"] if runner == "several processes" else []
    if runner == "celery":  # it binds only the queues that exist
        with make(scene, "-Q", other, HAS_QUORUM_QUEUE="yes"):
            pass

    with make(scene, "-Q", consumed, *flags, HAS_QUORUM_QUEUE="yes", SEND_AT_START="safe plain"):
        wait_until(scene.journal.lines, what="the task for the consumed queue")
        with amqp_channel(scene.url) as channel:
            wait_until(lambda: channel.queue_declare(other, passive=True).message_count == 1, what="the other task")
    assert [line["label"] for line in scene.journal.lines()] == [f"at start to {consumed}"]
