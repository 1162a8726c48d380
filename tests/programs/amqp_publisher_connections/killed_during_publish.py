import dataclasses
import random
import time

from greenworker.broker.publisher import Outgoing
from tests.programs.amqp_common import URL, fetch, got, outgoing, queue
from tests.programs.amqp_publisher_connections.common import kill, spawn
from tests.support.broker.amqp_scenes import envelope, number_of, open_publisher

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
assert len(publisher._pool._idle) == 2, "a place was lost"
publisher.close()
