import sys

import kombu

from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import number_of, open_source, publish, pump_until
from tests.support.patched import POOL

direct = sys.argv[2]
queue = QueueSpec("q")
publish(direct, queue, range(20))
source = open_source(POOL, URL, got.append)
source.start([queue], 10)
pump_until(source, lambda: len(got) == 10)


def close_all_but_ours():
    with kombu.Connection(direct):
        pass


source.connection.sock.shutdown(2)  # the socket is dead, as after a reset
try:
    for _ in range(10):
        got[0].ack()
        source.pump(0.2)
except ConnectionLostError:
    pass
else:
    raise AssertionError("not noticed")
assert source.closed and got[0].channel.closed
got[1].ack()  # dropped
calls = [
    lambda: source.pump(0.1),
    source.flush,
    lambda: source.cancel_queue("q"),
    lambda: source.add_queue(queue),
    lambda: source.start([queue], 1),
    source.stop,
]
for call in calls:
    try:
        call()
    except ConnectionLostError:
        continue
    raise AssertionError(f"{call} said nothing")
source.wake()
source.set_prefetch(3)
source.close()
source.close()
again = open_source(POOL, URL, got.append)
again.start([queue], 30)
del got[:]
pump_until(again, lambda: len(got) == 20)
assert {number_of(delivery) for delivery in got} == set(range(20))
again.close()
