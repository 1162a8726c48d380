"""If ``greenworker dead retry`` is killed midway, each message is in one queue or the other, or on RabbitMQ in both."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.dead_letters import dead_letter_spec
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import make_driver
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.protocol.message import TaskMessage, encode_task
from tests.support.broker.queue_file import Consumer
from tests.support.polling import wait_until
from tests.support.scene import sqlite_url, waiting_on
from tests.support.worker import environment, write_ini

LETTERS = 5_000
MAIL = QueueSpec("mail")


def ids(url: str, queue: str) -> list[str]:
    """Return the ids in a queue, one per message. This works for any queue."""
    reader = make_driver([url], ConnectionOptions()).dead_queue(queue, PublisherOptions())
    try:
        return [str(letter.envelope.headers["id"]) for letter in reader.browse()]
    finally:
        reader.close()


@pytest.mark.full
@pytest.mark.parametrize("kind", ["rabbitmq", "redis", "sqlite"])
def test_no_dead_letter_is_lost(kind: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    if kind == "sqlite":
        url = sqlite_url(tmp_path)
        Consumer(tmp_path / "state" / "broker.db", [MAIL]).close()  # creates the file, as a worker does
    else:
        url = request.getfixturevalue(f"{kind}_url")
    publisher, spec = make_driver([url], ConnectionOptions()).publisher(PublisherOptions()), dead_letter_spec(MAIL)
    everything = {f"id-{number}" for number in range(LETTERS)}
    publisher.publish(
        [Outgoing(encode_task(TaskMessage(each, "shop.add")), spec.name, queue=spec) for each in everything]
    )
    first = Outgoing(encode_task(TaskMessage("first", "shop.add")), "mail", queue=MAIL)  # creates the queue
    publisher.publish([first])
    publisher.close()
    config = write_ini(tmp_path / "dead.ini", {"broker": {"url": url}, "worker": {"queues": "mail"}})
    command = [sys.executable, "-m", "greenworker", "dead", "retry", "--all", "-C", str(config)]
    retry = subprocess.Popen(command, env=environment(tmp_path, {}), stdin=subprocess.DEVNULL)
    wait_until(lambda: waiting_on(url, "mail") > LETTERS // 10, 30.0, "some letters sent again")
    retry.kill()
    retry.wait(10)
    wait_until(
        lambda: waiting_on(url, "mail") + waiting_on(url, "mail.dead") > LETTERS, what="the rest back in its queue"
    )
    sent, left = ids(url, "mail"), ids(url, "mail.dead")
    assert left, "it was not killed in the middle"
    assert {*sent, *left} == {*everything, "first"}
    assert len(sent) + len(left) <= LETTERS + 1 + (100 if kind == "rabbitmq" else 0)
