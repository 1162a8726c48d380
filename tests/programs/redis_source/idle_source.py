import json
import sys
import threading
import time

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_source
from greenworker.broker.source import SourceOptions
from greenworker.green.backends import get_backend
from tests.support.broker.redis_scenes import QUEUE, open_publisher, outgoing
from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.servers.redis_server import client

url = sys.argv[1]
came = {}


def on_delivery(delivery):
    came[delivery.envelope.properties["priority"]] = time.monotonic()
    delivery.ack()


source = make_source(url, ConnectionOptions(), on_delivery, get_backend(POOL).make_waiter(), SourceOptions())
source.start([QUEUE], 10)
stop = threading.Event()


def loop():
    while not stop.is_set():
        source.pump(5.0)


threading.Thread(target=loop, daemon=True).start()
publisher = open_publisher(url)
publisher.publish([outgoing(0, priority=9)])
redis = client(url)
waits = []
for priority in (0, 3, 6, 9):
    time.sleep(0.3)  # idle
    came.clear()
    publisher.publish([outgoing(1, priority=priority)])
    began = time.monotonic()
    wait_until(lambda: priority in came)
    waits.append(came[priority] - began)


def scripts():
    return redis.info("commandstats")["cmdstat_evalsha"]["calls"]


before = scripts()
for _ in range(50):
    redis.set("q-of-somebody-else", 1)
time.sleep(3.0)
asked = scripts() - before
stop.set()
source.wake()
print(json.dumps([max(waits), asked]))
