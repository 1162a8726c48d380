"""``greenworker purge`` with running workers: it also deletes tasks that wait for a permit, a rate limit or an ETA."""

from __future__ import annotations

import dataclasses
import re
import sqlite3
from contextlib import closing
from pathlib import Path

import kombu
import pytest
from kombu.transport.native_delayed_delivery import (
    MAX_LEVEL,
    calculate_routing_key,
    declare_native_delayed_delivery_exchanges_and_queues,
    level_name,
)

from greenworker.app.remote.broadcast import QUEUE_EXPIRES, node_queue
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import make_driver
from greenworker.broker.limits.store import LimitStoreOptions, SideQueue
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.cli.main import run
from greenworker.protocol.message import TaskMessage, encode_task
from greenworker.settings import Settings
from tests.conftest import new_broker_url
from tests.support.polling import wait_until
from tests.support.scheduling.limits import open_limit_scene
from tests.support.servers.postgres import query
from tests.support.servers.redis_server import client
from tests.support.worker import write_ini

SENT = 40
TOLD = re.compile(r"(?P<place>.+): (?P<count>\d+) messages? deleted")


@pytest.mark.quick_cases("redis")
@pytest.mark.parametrize(
    ("broker", "workers"), [("rabbitmq", 2), ("redis", 1), pytest.param("sqlite", 1, marks=pytest.mark.full)]
)
def test_all_waiting_tasks_are_deleted_and_reported(
    broker: str, workers: int, tmp_path: Path, request: pytest.FixtureRequest, capsys: pytest.CaptureFixture[str]
) -> None:
    url = new_broker_url(broker, tmp_path, request)
    if broker == "rabbitmq":
        with kombu.Connection(url) as connection:  # classic queues take 1 s to declare, quorum queues 10 s
            declare_native_delayed_delivery_exchanges_and_queues(connection, "classic")
    purge = ["purge", "-C", str(tmp_path / "client.ini"), "--force"]
    with open_limit_scene(broker, tmp_path, request, workers, url=url) as scene:
        scene.client.control.rate_limit("limits.free", "1/m", reply=True, limit=workers, timeout=10.0)
        scene.send_for("large", range(SENT), None)
        scene.send("limits.free", 0.0, count=SENT)
        scene.fill("limits.steady", count=SENT, countdown=300)
        scene.send("limits.steady", count=SENT, countdown=3_000)
        scene.send("limits.steady", countdown=3_000, queue="other")
        once = scene.app.tasks["limits.once"]
        once.apply_async(("one", False), countdown=50)
        once.apply_async(("two", False), countdown=3_000)
        wait_until(lambda: scene.waiting_in_side_queue("large") == SENT - 2, what="all but two put aside")
        wait_until(lambda: len(scene.lines()) == 2 + workers, what="what may run has begun")
        wait_until(lambda: scene.waiting() < SENT, what="the tasks behind the rate-limited ones to arrive")
        assert run(purge) == 0
        deleted = {told["place"]: int(told["count"]) for told in TOLD.finditer(capsys.readouterr().out)}
        assert sum(deleted.values()) == 4 * SENT + 2 - 2 - workers
        assert deleted[scene.side_queue("large")] == SENT - 2
        assert deleted["celery, delayed on the broker"] >= SENT
        assert sum(count for place, count in deleted.items() if "waiting in worker" in place) >= SENT
        assert (scene.waiting(), scene.parked()) == (0, 1), "one for another queue"
        assert len(scene.lines()) == 2 + workers, "nothing more has run"
        assert [once.delay(what, False).get(timeout=10) for what in ("one", "two")] == ["one", "two"], (
            "no locks are left"
        )
        scene.workers[0].kill()
        scene.workers[-1].kill()
        assert run([*purge, "-Q", "other"]) == 0
        assert "other, delayed on the broker: 1 message deleted" in capsys.readouterr().out


@pytest.mark.parametrize("broker", ["rabbitmq", "redis"])
def test_purging_many_side_queues_opens_few_connections(
    broker: str, tmp_path: Path, request: pytest.FixtureRequest, capsys: pytest.CaptureFixture[str]
) -> None:
    redis_url, url = new_broker_url("redis", tmp_path, request), new_broker_url(broker, tmp_path, request)
    config = write_ini(tmp_path / "shop.ini", {"broker": {"url": url}, "results": {"url": redis_url}})
    there = make_driver([url], ConnectionOptions())
    store = (there if broker == "redis" else make_driver([redis_url], ConnectionOptions())).limit_store(
        LimitStoreOptions()
    )
    publisher = there.publisher(PublisherOptions())
    assert store is not None
    sides = [SideQueue("celery", "shop.add", str(number)) for number in range(60)]
    for side in sides:
        store.mark_side_queue(side)
    envelope = encode_task(TaskMessage("id", "shop.add"))
    publisher.publish([Outgoing(envelope, side.name, queue=QueueSpec(side.name)) for side in sides])
    store.close()
    publisher.close()
    with client(redis_url) as redis:
        before = redis.info("stats")["total_connections_received"]
        assert run(["purge", "-C", str(config), "--force"]) == 0
        assert redis.info("stats")["total_connections_received"] - before < 15
    told = [int(found["count"]) for found in TOLD.finditer(capsys.readouterr().out)]
    assert sum(told) == 60 and len(told) <= 22, "not each has a line of its own"


@pytest.mark.parametrize("broker", ["sqlite", "postgresql"])
@pytest.mark.parametrize("age", [5, 11])
def test_a_silent_worker_is_reported_until_its_mailbox_expires(broker, age, tmp_path, request, capsys):
    """A worker refreshes its mailbox about every four seconds, and later on a busy machine."""
    url = new_broker_url(broker, tmp_path, request)
    config = write_ini(tmp_path / "shop.ini", {"broker": {"url": url}})
    with kombu.Connection(url, transport_options={"create": True}) as connection:
        for queue in kombu.Queue("celery"), node_queue("busy@shop", Settings()):
            queue(connection.default_channel).declare()
        backdate = f"UPDATE queues SET expires_at = expires_at - {age} RETURNING name"
        if broker == "postgresql":
            query(url, backdate)
        else:
            with closing(sqlite3.connect(tmp_path / "state/broker.db")) as file, file:
                file.execute(backdate).fetchall()
        assert run(["purge", "-C", str(config), "--force"]) == 0
    assert ("1 of 1 worker(s) did not answer" in capsys.readouterr().err) == (age < QUEUE_EXPIRES)


def test_messages_delayed_by_celery_are_matched_by_routing_key(rabbitmq_url: str) -> None:
    """Celery sends with the routing key if the queue has a topic exchange. Messages for other queues are kept."""
    with kombu.Connection(rabbitmq_url) as connection:
        declare_native_delayed_delivery_exchanges_and_queues(connection, "classic")
        producer = connection.Producer()
        for key in ("mail.out", "mail.in", "mail.out", "mail"):
            producer.publish({}, exchange=level_name(MAX_LEVEL), routing_key=calculate_routing_key(3_000, key))
    there = make_driver([rabbitmq_url], ConnectionOptions())
    mail = QueueSpec("mail", exchange="mails", exchange_type="topic", routing_key="mail.out")
    purger = there.purger(PublisherOptions())
    assert purger.purge_delayed([mail]) == {"mail": 3}
    wait_until(lambda: purger.purge_delayed([QueueSpec("mail.in")]) == {"mail.in": 1}, what="the other one back")
    assert not purger.purge_delayed([mail])
    purger.close()


@pytest.mark.full
def test_delayed_messages_are_purged_across_blocks(rabbitmq_url: str) -> None:
    """RabbitMQ's delay queues are browsed in blocks of 2,000 messages."""
    driver = make_driver([rabbitmq_url], ConnectionOptions())
    queue, envelope = QueueSpec("mail"), encode_task(TaskMessage("id", "shop.add"))
    publisher = driver.publisher(PublisherOptions(timeout=60.0))
    publisher.publish([Outgoing(envelope, queue.name, queue=queue, delay=4_096.0) for _ in range(4_500)])
    publisher.close()
    purger = driver.purger(PublisherOptions())
    assert purger.purge_delayed([queue]) == {"mail": 4_500}
    assert not purger.purge_delayed([queue])
    purger.close()


def test_delayed_redis_messages_are_matched_by_exact_queue_key(redis_url: str) -> None:
    """The key prefix applies, and queues whose names start the same way are not purged."""
    there = make_driver([redis_url], ConnectionOptions(global_keyprefix="shop*:"))
    envelope = encode_task(TaskMessage("id", "shop.add"))
    urgent = dataclasses.replace(envelope, properties={**envelope.properties, "priority": 9})
    publisher = there.publisher(PublisherOptions())
    publisher.publish(
        [Outgoing(each, queue, delay=60.0) for each in (envelope, urgent) for queue in ("a?", "a?b", "ab")]
    )
    publisher.publish([Outgoing(urgent, "a?")])
    publisher.close()
    purger = there.purger(PublisherOptions())
    assert (purger.count(["a?", "ab"]), purger.purge(["a?", "ab"])) == ([1, 0], [1, 0])
    assert purger.purge_delayed([QueueSpec("a?"), QueueSpec("none")]) == {"a?": 2}
    assert purger.purge_delayed([QueueSpec("a?b"), QueueSpec("ab"), QueueSpec("a?")]) == {"a?b": 2, "ab": 2}
    purger.close()
