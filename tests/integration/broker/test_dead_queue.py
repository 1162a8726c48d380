"""Dead-letter queues on each broker: browsing changes nothing, and a message is removed only once it is moved."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.dead_letters import DeadQueue, dead_letter_spec
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import make_driver
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.broker.task_stores import RevokedTasks
from greenworker.errors import PublishError, UsageError
from greenworker.protocol.message import Envelope, TaskMessage, encode_task
from tests.conftest import new_broker_url
from tests.support import speed
from tests.support.broker.queue_file import Consumer
from tests.support.polling import wait_until
from tests.support.scene import amqp_channel, sqlite_url, waiting_on
from tests.support.servers.rabbitmq import RabbitMQ

QUEUES = {
    "classic": QueueSpec("mail"),
    "quorum": QueueSpec("mail", type="quorum"),
    "redis": QueueSpec("mail"),
    "sqlite": QueueSpec("mail"),
    "postgresql": QueueSpec("mail"),
}
Open = Callable[[], DeadQueue]


@pytest.fixture(params=QUEUES)
def place(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[str, QueueSpec]:
    """A broker's URL, and a queue on it."""
    if request.param == "sqlite":
        Consumer(tmp_path / "state" / "broker.db").close()  # creates the database file, as a worker does
        return sqlite_url(tmp_path), QUEUES["sqlite"]
    return new_broker_url(request.param, tmp_path, request), QUEUES[request.param]


@pytest.fixture
def opened(place: tuple[str, QueueSpec]) -> Iterator[Open]:
    queues: list[DeadQueue] = []

    def make() -> DeadQueue:
        queues.append(make_driver([place[0]], ConnectionOptions()).dead_queue("mail.dead", PublisherOptions()))
        return queues[-1]

    yield make
    for queue in queues:
        queue.close()


def send(place: tuple[str, QueueSpec], count: int) -> None:
    """Publish ``count`` dead letters."""
    url, queue = place
    publisher = make_driver([url], ConnectionOptions()).publisher(PublisherOptions())
    spec = dead_letter_spec(queue)
    publisher.publish([Outgoing(letter(number), spec.name, queue=spec) for number in range(count)])
    publisher.close()


def letter(number: int) -> Envelope:
    return encode_task(TaskMessage(f"id-{number}", "shop.add", args=["é" * number]))


def ids(place: tuple[str, QueueSpec], letters: Any) -> list[str]:
    """Return the ids in queue order. Sort them for a quorum queue, which does not keep requeued messages in order."""
    found = [str(each.envelope.headers["id"]) for each in letters]
    return sorted(found, key=lambda each: int(each[3:])) if place[1].type == "quorum" else found


def test_browsing_leaves_queue_unchanged(place: tuple[str, QueueSpec], opened: Open) -> None:
    assert list(opened().browse()) == [], "no queue, no letters"
    send(place, 250)
    everything = [f"id-{number}" for number in range(250)]
    for _ in range(3):
        queue = opened()
        found = list(queue.browse())
        assert ids(place, found) == everything
        [third] = [each.envelope for each in found if each.envelope.headers["id"] == "id-3"]
        assert third.body in (letter(3).body, str(letter(3).body, "utf-8"))  # SQLite keeps text as text
        queue.close()
        wait_until(lambda: waiting_on(place[0], "mail.dead") == 250, what="all letters back at their places")


def test_move_and_drop_remove_only_selected_messages(place: tuple[str, QueueSpec], opened: Open) -> None:
    url, spec = place
    send(place, 10)
    queue, other = opened(), None
    letters = list(queue.browse())
    moved = queue.move(letters[2:5], [Outgoing(each.envelope, "mail", queue=spec) for each in letters[2:5]])
    assert (moved, waiting_on(url, "mail")) == (3, 3)
    assert queue.drop(letters[7:9]) == 2
    queue.close()
    wait_until(lambda: waiting_on(url, "mail.dead") == 5, what="the others back at their places")
    other = opened()
    assert ids(place, other.browse()) == ["id-0", "id-1", "id-5", "id-6", "id-9"]


def test_messages_can_be_dropped_while_browsing(place: tuple[str, QueueSpec], opened: Open) -> None:
    send(place, 250)
    queue, seen = opened(), []
    reading = queue.browse()
    while chunk := list(itertools.islice(reading, 30)):
        seen += ids(place, chunk)
        assert queue.drop(chunk[::2]) == len(chunk[::2])
    assert seen == [f"id-{number}" for number in range(250)]


def test_released_messages_can_be_reacquired(place: tuple[str, QueueSpec], opened: Open) -> None:
    send(place, 30)
    queue, other = opened(), opened()
    letters = {str(each.envelope.headers["id"]): each for each in itertools.islice(queue.browse(), 20)}
    queue.release()
    wait_until(lambda: waiting_on(place[0], "mail.dead") == 30, what="all letters there for others")
    assert other.drop([each for each in other.browse() if each.envelope.headers["id"] == "id-2"]) == 1
    other.close()
    wait_until(lambda: waiting_on(place[0], "mail.dead") == 29, what="all but one back")
    assert queue.drop(queue.reacquire([letters["id-2"], letters["id-7"], letters["id-19"]])) == 2
    queue.close()
    assert "id-7" not in ids(place, opened().browse())


@pytest.mark.scale
def test_first_message_of_large_queue_is_read_quickly(rabbitmq_url: str) -> None:
    """The other messages stay available to the next reader."""
    count = 50_000
    publisher = make_driver([rabbitmq_url], ConnectionOptions()).publisher(PublisherOptions(timeout=120.0))
    spec = dead_letter_spec(QUEUES["classic"])
    publisher.publish(Outgoing(letter(number % 10), spec.name, queue=spec) for number in range(count))
    publisher.close()
    queue = make_driver([rabbitmq_url], ConnectionOptions()).dead_queue("mail.dead", PublisherOptions())
    began = time.monotonic()
    assert next(queue.browse()).envelope.headers["id"] == "id-0"
    queue.release()
    speed.at_most(time.monotonic() - began, 3.0, "seconds to read the first message")
    assert sum(1 for _ in queue.browse()) == count
    queue.close()
    wait_until(lambda: waiting_on(rabbitmq_url, "mail.dead") == count, what="all back")


def test_concurrent_moves_publish_message_once(place: tuple[str, QueueSpec], opened: Open) -> None:
    url, spec = place
    send(place, 1)
    one, two = opened(), opened()
    found = [list(one.browse()), list(two.browse())]  # RabbitMQ delivers it to only one of them
    moved = [
        queue.move(letters, [Outgoing(each.envelope, "mail", queue=spec) for each in letters])
        for queue, letters in zip((one, two), found, strict=True)
    ]
    assert moved == [1, 0]
    assert waiting_on(url, "mail") == 1


def test_unroutable_message_stays_in_dead_letter_queue(rabbitmq_url: str) -> None:
    place = (rabbitmq_url, QUEUES["classic"])
    send(place, 3)
    queue = make_driver([rabbitmq_url], ConnectionOptions()).dead_queue("mail.dead", PublisherOptions(timeout=2.0))
    letters = list(queue.browse())
    ways = [Outgoing(letters[0].envelope, "mail", queue=place[1]), Outgoing(letters[1].envelope, "nowhere")]
    with pytest.raises(PublishError, match="no queue is bound"):
        queue.move(letters[:2], ways)
    queue.close()
    wait_until(lambda: waiting_on(rabbitmq_url, "mail.dead") == 2, what="two letters back")
    with amqp_channel(rabbitmq_url) as channel:
        assert channel.basic_get("mail.dead").application_headers["id"] == "id-1"


def test_unsupported_transport_is_rejected() -> None:
    with pytest.raises(UsageError, match="not from memory://"):
        make_driver(["memory://"], ConnectionOptions()).dead_queue("mail.dead", PublisherOptions())


def test_repeated_browsing_survives_delivery_limit(rabbitmq: RabbitMQ) -> None:
    """The vhost defaults to quorum queues, and a policy drops messages that are delivered too often."""
    url = rabbitmq.new_vhost("quorum")
    vhost, definition = url.rpartition("/")[2], '[{<<"delivery-limit">>, 1}]'
    rabbitmq.evaluate(
        f'rabbit_policy:set(<<"{vhost}">>, <<"limit">>, <<".*">>, {definition}, 0, <<"all">>, <<"tests">>).'
    )
    send((url, QueueSpec("mail")), 3)
    driver = make_driver([url], ConnectionOptions())
    revokes = driver.revoke_store()
    revokes.add(RevokedTasks(["some-task"], []), 10.0)
    for _ in range(4):
        queue = driver.dead_queue("mail.dead", PublisherOptions())
        assert len(list(queue.browse())) == 3
        queue.close()
        wait_until(lambda: waiting_on(url, "mail.dead") == 3, what="all letters back")
        assert list(revokes.read(10.0).ids) == ["some-task"]
