"""greenworker declares a Celery project's queues exactly as Celery's own worker does.

Otherwise the project's clients and workers would get PRECONDITION_FAILED on RabbitMQ, or use different keys in Redis.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import redis
from celery import Celery
from kombu import Exchange, Queue, binding
from kombu.common import Broadcast

from greenworker.base.clock import SystemClock
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.dead_letters import DeadLetters
from greenworker.broker.delivery import Delivery
from greenworker.broker.drivers import make_driver, make_source
from greenworker.broker.publisher import PublisherOptions
from greenworker.broker.replacer import Replacer
from greenworker.broker.source import Source, SourceOptions
from greenworker.celery_compat.app import CeleryApp
from greenworker.execution.ledger import Ledger
from greenworker.green.backends import get_backend
from greenworker.settings import load_settings
from tests.support.broker.dead_letters import dead_letters
from tests.support.polling import wait_until
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.servers.redis_server import RedisServer

MEDIA = Exchange("media", type="topic")
QUEUES = (
    Queue("celery"),
    Queue("keyed", Exchange("keys"), routing_key="key"),
    Queue("films", MEDIA, routing_key="media.film.#"),
    Queue("bound", [binding(Exchange("keys"), routing_key="a"), binding(MEDIA, routing_key="media.*")]),
)
RABBITMQS = (
    Queue("quorum", queue_arguments={"x-queue-type": "quorum", "x-delivery-limit": 7}),
    Queue("prior", queue_arguments={"x-max-priority": 5}, consumer_arguments={"x-priority": 3}),
    Queue("short", expires=3600, message_ttl=600, max_length=1000),
    Queue("gone", Exchange("passing", durable=False, auto_delete=True), auto_delete=True, durable=False),
    Queue("alone", exclusive=True),
    Queue("by_header", Exchange("headed", type="headers"), binding_arguments={"x-match": "any", "kind": "a"}),
    Broadcast("everybody", queue="everybody.1"),
)


def project(url: str, queues: tuple[Queue, ...]) -> Celery:
    app = Celery("shop", broker=url, set_as_current=False)
    app.conf.task_queues = queues
    return app


@contextmanager
def consuming(celery: Celery, on_delivery: Callable[[Delivery], None]) -> Iterator[tuple[Source, CeleryApp]]:
    """Consume the project's queues with a greenworker source."""
    app = CeleryApp(celery, "shop")
    settings = app.use_settings(load_settings(environ={}))
    waiter = get_backend("threads").make_waiter()
    source = make_source(settings.broker.url[0], ConnectionOptions(), on_delivery, waiter, SourceOptions())
    with closing(source):
        source.start([app.queue_spec(name) for name in settings.worker.consumed_queues], 10)
        yield source, app


def declared_on_rabbitmq(server: RabbitMQ, url: str) -> list[str]:
    """Return the queues, exchanges and bindings, with all their properties."""
    vhost = url.rpartition("/")[2]
    told = server.evaluate(
        f'V = <<"{vhost}">>, '
        "Queues = rabbit_amqqueue:info_all(V, [name, durable, auto_delete, arguments]), "
        "Exchanges = rabbit_exchange:info_all(V, [name, type, durable, auto_delete, arguments]), "
        "Bindings = rabbit_binding:info_all(V, [source_name, destination_name, routing_key, arguments]), "
        'lists:flatten([io_lib:format("~0p;", [X]) || X <- Queues ++ Exchanges ++ Bindings]).'
    )
    return sorted(told.strip('"').replace(vhost, "VHOST").split(";"))


def test_both_workers_declare_the_same_on_rabbitmq(rabbitmq: RabbitMQ) -> None:
    celerys, ours = rabbitmq.new_vhost(), rabbitmq.new_vhost()
    with project(celerys, QUEUES + RABBITMQS) as celery, celery.connection_for_read() as connection:
        celery.amqp.TaskConsumer(connection)
        expected = declared_on_rabbitmq(rabbitmq, celerys)
    with project(ours, QUEUES + RABBITMQS) as celery, consuming(celery, print):
        found = declared_on_rabbitmq(rabbitmq, ours)
    assert found == expected
    assert sum("everybody.1" in line for line in found) == 3  # the queue and its two bindings


def bindings_in_redis(url: str) -> dict[bytes, set[bytes]]:
    with closing(redis.Redis.from_url(url)) as client:
        return {key: client.smembers(key) for key in client.keys("_kombu.binding*")}


def test_both_workers_declare_the_same_on_redis(redis_url: str, redis_session: RedisServer) -> None:
    with project(redis_url, QUEUES) as celery, celery.connection_for_read() as connection:
        celery.amqp.TaskConsumer(connection)
        expected = bindings_in_redis(redis_url)
    ours = redis_session.new_database()
    with project(ours, QUEUES) as celery, consuming(celery, print):
        assert bindings_in_redis(ours) == expected
    assert len(expected[b"_kombu.binding.media"]) == 2


def test_unrunnable_message_goes_to_its_queues_dead_letter_exchange(rabbitmq_url: str) -> None:
    """A project with such an exchange expects rejected messages there, not in greenworker's dead-letter queue."""
    arguments = {"x-dead-letter-exchange": "dead", "x-dead-letter-routing-key": "letters"}
    got: list[Delivery] = []
    with (
        project(rabbitmq_url, (Queue("work", queue_arguments=arguments), Queue("plain"))) as celery,
        celery.connection_for_write() as connection,
        consuming(celery, got.append) as (source, app),
        burying(rabbitmq_url, app) as buried,
    ):
        letters = Queue("letters", Exchange("dead"), routing_key="letters")(connection.default_channel)
        letters.declare()
        for queue in ("work", "plain"):
            celery.send_task("shop.unknown", queue=queue)
        pump_until(source, lambda: len(got) == 2)
        for delivery in got:
            buried.dead_letter(delivery, "unknown", "no such task")
        pump_until(source, lambda: source.unsettled == 0)
        moved: list[Any] = []  # by the broker, which takes a moment
        wait_until(lambda: (letter := letters.get()) is not None and not moved.append(letter))
        (letter,) = moved
        assert letter.headers["x-death"][0]["reason"] == "rejected"
        assert letter.headers["task"] == "shop.unknown"
    assert dead_letters(rabbitmq_url, "work") == []
    assert len(dead_letters(rabbitmq_url, "plain")) == 1


def test_a_broadcast_reaches_the_workers_and_leaves_no_queue_behind(rabbitmq: RabbitMQ) -> None:
    """Each process generates its own name for the queue. A producer's queue would never be consumed."""
    url, got = rabbitmq.new_vhost(), list[Delivery]()
    with (
        project(url, (Broadcast("everybody", queue="of_worker"),)) as worker,
        project(url, (Broadcast("everybody", queue="of_sender"),)) as sender,
        consuming(worker, got.append) as (source, _),
        closing(make_driver([url], ConnectionOptions()).publisher(PublisherOptions())) as publisher,
    ):
        app = CeleryApp(sender, "shop")
        app.use_settings(load_settings(environ={}))
        publisher.publish([app.prepare("shop.tell", (), {}, {"queue": "everybody"})])
        pump_until(source, lambda: bool(got))
        declared = "".join(declared_on_rabbitmq(rabbitmq, url))
    assert got[0].queue == "of_worker"
    assert "of_sender" not in declared


@contextmanager
def burying(url: str, app: CeleryApp) -> Iterator[DeadLetters]:
    with closing(make_driver([url], ConnectionOptions()).publisher(PublisherOptions())) as publisher:
        replacer = Replacer(publisher)
        replacer.start()
        queues = {name: app.queue_spec(name) for name in app.settings.worker.consumed_queues}
        yield DeadLetters(replacer, Ledger(), queues, SystemClock(), "worker@here")
        replacer.stop()


def pump_until(source: Source, condition: Callable[[], bool]) -> None:
    wait_until(condition, step=lambda: source.pump(0.1))
