import time

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from tests.programs.amqp_common import URL, failure, got, outgoing, queue
from tests.support.broker.amqp_scenes import envelope, number_of, open_publisher, open_source, pump_until
from tests.support.patched import POOL
from tests.support.polling import wait_until

publisher = open_publisher(URL)
other = QueueSpec("other")
publisher.publish([Outgoing(envelope(0), "other", queue=other)])
publisher.publish(outgoing(0, delay=1.0))  # the topology takes its time
source = open_source(POOL, URL, got.append)
source.start([queue, other], 10)
pump_until(source, lambda: len(got) == 2)
began = time.monotonic()
publisher.publish(
    [
        Outgoing(envelope(1, priority=7, expiration=None), "q", queue=queue, delay=2.9),
        Outgoing(envelope(2), "q", queue=queue, delay=0.9),
        Outgoing(envelope(3), "other", delay=3.2),
    ]
)
arrived = {}


def turn():
    seen = len(got)
    source.pump(0.2)
    for delivery in got[seen:]:
        arrived[number_of(delivery)] = (time.monotonic() - began, delivery)


wait_until(lambda: len(arrived) == 3, 30.0, step=turn)
assert arrived[2][0] < 1.0, arrived
assert 1.9 <= arrived[1][0] < 3.0, arrived
assert 2.9 <= arrived[3][0] < 4.0, arrived
assert arrived[1][1].queue == "q" and arrived[3][1].queue == "other"
delivered = arrived[1][1].envelope
assert "x-death" in delivered.headers, "by which the ledger tells it from the one that was parked"
assert delivered.properties["priority"] == 7 and delivered.properties["correlation_id"] == "1"
assert delivered.body == envelope(1).body
assert "cannot be delayed" in failure(publisher, [Outgoing(envelope(4), "x", exchange="amq.direct", delay=5)])
source.close()
publisher.close()
