"""Messages sent by a Celery project's tasks go through greenworker's publisher and match those of Celery's client."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery, group
from kombu import Exchange, Queue, compression
from kombu.exceptions import OperationalError

from greenworker.broker.publisher import Outgoing
from greenworker.celery_compat.app import CeleryApp
from greenworker.celery_compat.publishing import install_producers
from greenworker.errors import PublishError
from greenworker.settings import load_settings

OPTIONS: list[dict[str, Any]] = [
    {},
    {"queue": "mail", "priority": 3, "headers": {"mine": 1}},
    {"exchange": "topics", "routing_key": "news.sport", "expires": 30},
    {"compression": "gzip", "serializer": "json", "delivery_mode": 1},
]


def project(url: str) -> Celery:
    celery = Celery("shop", broker=url, backend="cache+memory://", set_as_current=False)
    topics = Exchange("topics", "topic")
    celery.conf.task_queues = [Queue("celery"), Queue("mail"), Queue("news", topics, "news.#")]
    celery.conf.broker_pool_limit = 1
    return celery


@pytest.fixture
def sender(rabbitmq_url: str) -> Iterator[Celery]:
    """A project with greenworker's producers installed, as in a worker."""
    celery = project(rabbitmq_url)
    app = CeleryApp(celery, "shop")
    app.use_settings(load_settings(environ={}))
    install_producers(app)
    yield celery
    app.close()
    celery.close()


def received(celery: Celery) -> list[Any]:
    """Drain the queues and return the messages without the fields that vary between runs."""
    with celery.connection_for_read() as connection:
        found = []
        for name in ("celery", "mail", "news"):
            with connection.SimpleQueue(celery.amqp.queues[name], no_ack=True) as queue:
                for _ in range(queue.qsize()):
                    message = queue.get(timeout=5)
                    message.headers.pop("origin", None)
                    message.headers.pop("expires", None)
                    message.properties.pop("application_headers", None)  # duplicates message.headers
                    message.properties.pop("reply_to", None)
                    found.append([name, message.body, message.headers, message.properties, message.content_type])
    return found


def test_messages_match_celery_client(sender: Celery, rabbitmq_url: str) -> None:
    found = []
    with project(rabbitmq_url) as client:
        received(client)  # declares the queues
        for celery in (sender, client):
            for number, options in enumerate(OPTIONS):
                celery.send_task("shop.buy", (number,), task_id=f"id-{number}", **options)
            found.append(received(client))
    assert len(found[0]) == len(OPTIONS)
    assert found[0] == found[1]


def test_custom_compression_encoder_is_used(sender: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(compression._encoders, "application/x-gzip", lambda body: zlib.compress(b"[]"))
    sender.send_task("shop.buy", compression="gzip")
    assert [body for _, body, *_ in received(sender)] == [b"[]"]


def test_sending_tasks_does_not_use_project_connection_pool(sender: Celery) -> None:
    """The pool has one connection, and the test holds it."""
    with sender.producer_pool.acquire():
        group(sender.signature("shop.buy", (number,)) for number in range(3)).apply_async()
        sender.send_task("shop.buy")
    assert len(received(sender)) == 4


def test_non_task_messages_use_project_connection(sender: Celery) -> None:
    with sender.producer_or_acquire() as producer:
        producer.publish({"no": "task"}, routing_key="mail", declare=[sender.amqp.queues["mail"]])
    assert [name for name, *_ in received(sender)] == ["mail"]
    with sender.producer_pool.acquire(timeout=5):  # the pool's only producer was released
        pass


def test_unconfirmed_publish_raises_operational_error(rabbitmq_url: str) -> None:
    class Refuses:
        def publish(self, messages: list[Outgoing]) -> None:
            raise PublishError("not confirmed")

        def close(self) -> None: ...

    app = CeleryApp(project(rabbitmq_url), "shop")
    app.use_settings(load_settings(environ={}))
    app.use_publisher(Refuses())  # type: ignore[arg-type]
    install_producers(app)
    with pytest.raises(OperationalError, match="not confirmed"):
        app.celery.send_task("shop.buy")
