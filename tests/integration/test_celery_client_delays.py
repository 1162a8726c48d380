"""A Celery client's ETAs on quorum queues: it sends to the delay exchanges, which the worker declares and binds."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import kombu
import pytest

from tests.support.scene import OpenScene


@pytest.mark.parametrize(
    ("exchange_type", "routing_key"), [("topic", "orders.new"), pytest.param("direct", "mail", marks=pytest.mark.full)]
)
def test_an_eta_on_a_quorum_queue_is_kept(exchange_type: str, routing_key: str, open_scene: OpenScene) -> None:
    """By the broker where the exchange lets it; over a direct exchange the worker waits. It runs once, in time."""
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
