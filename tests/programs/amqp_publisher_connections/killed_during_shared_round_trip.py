import random
import time

from tests.programs.amqp_common import URL, fetch, outgoing
from tests.programs.amqp_publisher_connections.common import kill, spawn
from tests.support.broker.amqp_scenes import open_publisher
from tests.support.polling import wait_until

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
    wait_until(lambda: len(done) == turn * 40, 30.0)
others = [number for number in fetch(URL, len(done)) if number]
assert others == sorted(done), f"{len(others)} copies of {len(done)} messages"
publisher.close()
