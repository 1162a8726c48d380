import json
import sys
import threading
import time

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_source
from greenworker.broker.source import SourceOptions
from greenworker.green.backends import get_backend
from tests.support.broker.redis_scenes import QUEUE, publish
from tests.support.patched import POOL

url = sys.argv[1]
publish(url, range(300))
waiting, there, done = [], threading.Event(), []


def on_delivery(delivery):
    waiting.append(delivery)
    there.set()


def settle():
    while True:
        there.wait()
        there.clear()
        while waiting:
            waiting.pop().ack()
            done.append(1)


threading.Thread(target=settle, daemon=True).start()
source = make_source(url, ConnectionOptions(), on_delivery, get_backend(POOL).make_waiter(), SourceOptions())
source.start([QUEUE], 1)
began = time.monotonic()
while len(done) < 300:
    assert time.monotonic() - began < 30, len(done)
    source.pump(5.0)
print(json.dumps(time.monotonic() - began))
source.close()
