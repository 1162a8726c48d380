"""AmqpPublisher's connections: cut, frozen, idle, blocked by an alarm, shared by many callers, some of them ended."""

from __future__ import annotations

import threading

import pytest

from tests.support.amqp_process import run
from tests.support.greenproc import GREEN_POOLS, each_pool, in_full_each_pool
from tests.support.proxy import Proxy
from tests.support.rabbitmq import RabbitMQ

SPAWN_AND_KILL = """
if POOL == "gevent":
    import gevent
    spawn, kill = gevent.spawn, lambda greenlet: greenlet.kill(block=False)
else:
    import eventlet
    spawn, kill = eventlet.spawn, lambda greenlet: greenlet.kill()
"""


@in_full_each_pool
def test_after_a_cut_it_publishes_over_a_new_connection(pool: str, rabbitmq: RabbitMQ) -> None:
    """Cut while idle, and cut again and again while publishing: nothing is lost."""
    vhost = rabbitmq.new_vhost().rpartition("/")[2]
    with Proxy(rabbitmq.port) as proxy:
        stop = threading.Event()

        def cut_now_and_then() -> None:
            pause = 0.15
            while not stop.wait(pause):
                proxy.cut()
                pause *= 1.2  # where all is so slow that connecting takes longer, it comes through sooner or later

        thread = threading.Thread(target=cut_now_and_then)
        thread.start()
        try:
            run(
                pool,
                """
from greenworker.broker.amqp.publisher import PART
publisher = open_publisher(URL)
number = rounds = 0
deadline = time.monotonic() + 3
while time.monotonic() < deadline:
    count = 20 if rounds % 2 else 3 * PART  # the latter while they are being made
    made = outgoing(*range(number, number + count))
    publisher.publish(made if rounds % 2 else iter(made), timeout=20)
    number += count
    rounds += 1
assert rounds >= 2
found = fetch(sys.argv[2], number, prefetch=60_000)  # what is published twice comes twice
assert set(found) == set(range(number))
publisher.close()
""",
                rabbitmq.url_of(vhost, proxy.port),
                rabbitmq.url_of(vhost),
            )
        finally:
            stop.set()
            thread.join()
        assert proxy.accepted > 2, "it was never cut"


@in_full_each_pool
@pytest.mark.timing
def test_a_frozen_broker_ends_a_publish_in_time(pool: str, rabbitmq: RabbitMQ) -> None:
    vhost = rabbitmq.new_vhost().rpartition("/")[2]
    with Proxy(rabbitmq.port) as proxy:
        proxy.freeze()
        run(
            pool,
            """
publisher = open_publisher(URL)
began = time.monotonic()
failure(publisher, outgoing(1), timeout=1.0)
assert 0.9 < time.monotonic() - began < 3, time.monotonic() - began
""",
            rabbitmq.url_of(vhost, proxy.port),
        )


@in_full_each_pool
def test_an_idle_connection_lives_on_and_an_old_one_is_not_trusted(pool: str, rabbitmq: RabbitMQ) -> None:
    """The options ask for heartbeats, which nobody would send between two publishes."""
    vhost = rabbitmq.new_vhost().rpartition("/")[2]
    with Proxy(rabbitmq.port) as proxy:
        run(
            pool,
            """
import greenworker.broker.connection_pool as module
publisher = open_publisher(URL, connections=1, heartbeat=1.0)
publisher.publish(outgoing(1))
link = publisher._links._idle.queue[0][0]
time.sleep(3.0)  # the broker gives up after two heartbeats of silence
publisher.publish(outgoing(2))
assert publisher._links._idle.queue[0][0] is link
module.IDLE_LIMIT = 0.0
publisher.publish(outgoing(3))
assert publisher._links._idle.queue[0][0] is not link
assert fetch(sys.argv[2], 3) == [1, 2, 3]
publisher.close()
""",
            rabbitmq.url_of(vhost, proxy.port),
            rabbitmq.url_of(vhost),
        )
        assert proxy.accepted == 2


@each_pool
def test_many_callers_share_few_connections(pool: str, rabbitmq: RabbitMQ) -> None:
    vhost = rabbitmq.new_vhost().rpartition("/")[2]
    with Proxy(rabbitmq.port) as proxy:
        run(
            pool,
            """
publisher = open_publisher(URL, connections=3)
errors = []
def caller(first):
    try:
        for number in range(first, first + 10):
            publisher.publish(outgoing(number))
    except BaseException as exc:
        errors.append(exc)
callers = [in_background(lambda first=first: caller(first)) for first in range(0, 1000, 10)]
for thread in callers:
    thread.join(30)
assert not errors, errors
assert fetch(sys.argv[2], 1000) == list(range(1000))
publisher.close()
""",
            rabbitmq.url_of(vhost, proxy.port),
            rabbitmq.url_of(vhost),
        )
        assert proxy.accepted <= 3


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_a_limit_thrown_into_a_publish_spoils_no_other(pool: str, rabbitmq_url: str) -> None:
    """Greenlets are ended at random points of a publish with a large body; others go on over sound connections."""
    run(
        pool,
        SPAWN_AND_KILL
        + """
import dataclasses, random
random.seed(1)
publisher = open_publisher(URL, connections=2)
publisher.publish(outgoing(0))
large = dataclasses.replace(envelope(1), body=b"x" * 400_000)
def victim():
    publisher.publish([Outgoing(large, "q", queue=queue)])
for number in range(60):
    greenlet = spawn(victim)
    time.sleep(random.random() * 0.01)
    kill(greenlet)
    publisher.publish(outgoing(1000 + number), timeout=5)
numbers = fetch(URL, 61)
assert set(range(1000, 1060)) <= set(numbers)
assert all(len(delivery.envelope.body) in (400_000, len(envelope(number_of(delivery)).body)) for delivery in got)
assert publisher._links._idle.qsize() == 2, "a place was lost"
publisher.close()
""",
        rabbitmq_url,
    )


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_a_limit_thrown_into_a_shared_round_trip_doubles_no_others_messages(pool: str, rabbitmq_url: str) -> None:
    """Whoever comes first takes the others' messages along, and is ended on the way."""
    run(
        pool,
        SPAWN_AND_KILL
        + """
import random
random.seed(1)
publisher = open_publisher(URL)
publisher.publish(outgoing(0))
done = []
def publish(number):
    publisher.publish(outgoing(number))
    done.append(number)
for turn in range(1, 31):
    victims = [spawn(publisher.publish, outgoing(0)) for _ in range(4)]
    for number in range(40):
        spawn(publish, turn * 100 + number)
    time.sleep(random.random() * 0.006)
    for greenlet in victims:
        kill(greenlet)
    wait_until(lambda: len(done) == turn * 40)
others = [number for number in fetch(URL, len(done)) if number]
assert others == sorted(done), f"{len(others)} copies of {len(done)} messages"
publisher.close()
""",
        rabbitmq_url,
    )


@in_full_each_pool
@pytest.mark.timing
def test_what_waits_during_an_alarm_is_published_once(pool: str, rabbitmq: RabbitMQ) -> None:
    """RabbitMQ keeps what it was sent during an alarm, and publishes it afterwards: each try would be one more copy.

    10 MB are more than it takes in, so that the writing has to wait, too. The alarm lasts longer than the kernel waits
    for a broker that leaves unread what it was sent.
    """
    alarm = "{resource_limit, memory, node()}"
    rabbitmq.evaluate(f"rabbit_alarm:set_alarm({{{alarm}, []}}).")
    over = threading.Timer(5.0, rabbitmq.evaluate, [f"rabbit_alarm:clear_alarm({alarm})."])
    over.start()
    try:
        run(
            pool,
            """
import dataclasses
import greenworker.broker.amqp.connection
from greenworker.broker.replacer import Addition, Replacer
greenworker.broker.amqp.connection.USER_TIMEOUT_MS = 1_000
class Ours:
    closed = False
    def settle(self, delivery, settlement): pass
publisher = open_publisher(URL, timeout=1.0)
replacer = Replacer(publisher)
told = []
for number, kind in enumerate([Addition, *[Replacement] * 999]):
    large = dataclasses.replace(envelope(number), body=b"x" * (1_000_000 if number == 10 else 10_000))
    delivery = Delivery(number, "q", large, "", "q", False, Ours())
    replacer.put(kind(delivery, Outgoing(large, "q", queue=queue)), told.append)
replacer.start()
wait_until(lambda: len(told) == 1000)
assert fetch(URL, 1000) == list(range(1000))
replacer.stop()
publisher.close()
""",
            rabbitmq.new_vhost(),
        )
    finally:
        over.join()
