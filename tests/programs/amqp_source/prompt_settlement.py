import json
import threading
import time

from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import in_background, open_source, publish, pump_until
from tests.support.patched import POOL
from tests.support.polling import wait_until

queue = QueueSpec("q")
publish(URL, queue, range(600))


def on_delivery(delivery):
    got.append(delivery)
    waiting.append(delivery)
    there.set()


waiting, there = [], threading.Event()


def settle():
    while True:
        there.wait()
        there.clear()
        while waiting:
            waiting.pop().ack()


in_background(settle)
source = open_source(POOL, URL, on_delivery)
source.start([queue], 1)
pump_until(source, lambda: len(got) >= 100)
began = time.monotonic()
wait_until(lambda: len(got) >= 600, 30.0, step=lambda: source.pump(5.0))
print(json.dumps(time.monotonic() - began))
source.close()
