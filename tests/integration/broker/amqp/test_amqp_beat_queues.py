"""The quorum queues of beat's lease: replacing classic ones, and policies that operators set for all quorum queues."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import amqp
import pytest

from greenworker.broker.amqp.beat import MAX_COPIES, AmqpBeatStore, Token
from greenworker.broker.beat import BeatOptions, Progress
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import QueueSpec
from tests.support.polling import wait_until
from tests.support.scene import amqp_channel
from tests.support.servers.rabbitmq import RabbitMQ

QUEUE = "greenworker.beat.shop"
CLASSIC = {"durable": True, "auto_delete": False, "arguments": {"x-single-active-consumer": True}}
MakeStore = Callable[[], AmqpBeatStore]


@pytest.fixture
def make_store(rabbitmq_url: str) -> Iterator[MakeStore]:
    stores: list[AmqpBeatStore] = []

    def make() -> AmqpBeatStore:
        stores.append(AmqpBeatStore([rabbitmq_url], ConnectionOptions(), BeatOptions("shop", lease_timeout=60.0)))
        return stores[-1]

    yield make
    for store in stores:
        store.close()


def progress(at: int) -> dict[str, Progress]:
    return {"tick": Progress(at, at, "every 1s UTC")}


def is_classic(url: str) -> bool:
    try:
        with amqp_channel(url) as channel:
            channel.queue_declare(QUEUE, **CLASSIC)
    except amqp.PreconditionFailed:
        return False
    return True


def test_classic_queues_are_replaced_with_their_progress(make_store: MakeStore, rabbitmq_url: str) -> None:
    holder, standby = make_store(), make_store()
    stored = Token(1, progress(10)).outgoing(QueueSpec(QUEUE)).envelope
    with amqp_channel(rabbitmq_url) as channel:
        channel.queue_declare(QUEUE, **CLASSIC)
        channel.basic_publish(amqp.Message(stored.body), routing_key=QUEUE)
    wait_until(lambda: holder.lead() and not is_classic(rabbitmq_url))
    assert holder.progress() == progress(10)
    assert not standby.lead()
    holder.close()
    wait_until(standby.lead)
    assert standby.progress() == progress(10)


def test_progress_copy_is_updated_after_lease_queue_is_deleted(make_store: MakeStore, rabbitmq_url: str) -> None:
    holder = make_store()
    wait_until(holder.lead)
    for at in range(3):
        assert holder.begin(progress(at))
    holder.close()
    with amqp_channel(rabbitmq_url) as channel:
        channel.queue_delete(QUEUE)
    wait_until(holder.lead)
    assert holder.begin(progress(10))
    reader = make_store()
    wait_until(lambda: reader.progress() == progress(10))


def test_progress_copy_survives_overflow_and_delivery_limit_policy(
    make_store: MakeStore, rabbitmq: RabbitMQ, rabbitmq_url: str
) -> None:
    vhost = rabbitmq_url.rpartition("/")[2]
    policy = '[{<<"overflow">>, <<"reject-publish">>}, {<<"delivery-limit">>, 3}]'
    rabbitmq.evaluate(f'ok = rabbit_policy:set(<<"{vhost}">>, <<"p">>, <<".*">>, {policy}, 0, <<"queues">>, <<"t">>).')
    holder, reader = make_store(), make_store()
    wait_until(holder.lead)
    for at in range(3 * MAX_COPIES):
        assert holder.begin(progress(at))
    for _ in range(10):
        wait_until(lambda: reader.progress() == progress(at))
