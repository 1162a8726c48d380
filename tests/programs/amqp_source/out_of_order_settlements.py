import random

from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL
from tests.support.amqp_scenes import number_of, open_source, publish, pump_quiet
from tests.support.patched import POOL
from tests.support.polling import wait_until

random.seed(4)
queue = QueueSpec("q")
publish(URL, queue, range(1000))
acked, held = [], []


def settle_some():
    random.shuffle(held)
    while len(held) > 20:
        delivery = held.pop()
        if random.random() < 0.2:
            delivery.requeue()
        else:
            acked.append(number_of(delivery))
            delivery.ack()


source = open_source(POOL, URL, held.append)
source.start([queue], 100)


def turn():
    source.pump(0.2)
    settle_some()


wait_until(lambda: len(acked) == 980, 30.0, step=turn)
for delivery in held:
    acked.append(number_of(delivery))
    delivery.ack()
source.flush()
pump_quiet(source, 0.2)
assert sorted(acked) == list(range(1000)), "lost or run twice"
assert source.unsettled == 0
source.close()
