import time

from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source, publish
from tests.support.patched import POOL
from tests.support.polling import wait_until

queues = [QueueSpec("a", weight=3), QueueSpec("b", weight=1)]
for queue in queues:
    publish(URL, queue, range(1000))
started = []


def on_delivery(delivery):
    started.append(delivery.queue)
    got.append(delivery)


source = open_source(POOL, URL, on_delivery)
source.start(queues, 40)
most = 0


def turn():
    global most
    source.pump(0.2)
    most = max(most, source.unsettled)
    time.sleep(0.002)  # the work: a worker that is faster than the broker has no slots to share out
    for delivery in got[:8]:
        delivery.ack()
    del got[:8]


wait_until(lambda: len(started) >= 1000, 30.0, step=turn)
first = started[:1000].count("a")
assert abs(first - 750) <= 40, first
assert most <= 40, most
source.close()
