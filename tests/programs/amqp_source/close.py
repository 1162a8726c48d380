import sys

from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.amqp_scenes import number_of, open_source, publish, pump_quiet, pump_until
from tests.support.patched import POOL

queue = QueueSpec("q", type=sys.argv[2])
publish(URL, queue, range(500))
source = open_source(POOL, URL, got.append)
source.start([queue], 500)
pump_until(source, lambda: len(got) == 500)
for delivery in got[::2]:
    delivery.ack()
source.close()
kept = {number_of(delivery) for delivery in got[1::2]}
for delivery in got[1::2]:
    delivery.ack()  # too late: dropped, not an error
got.clear()
again = open_source(POOL, URL, got.append)
again.start([queue], 1000)
pump_until(again, lambda: len(got) >= 250)
pump_quiet(again, 0.3)
assert {number_of(delivery) for delivery in got} == kept, "an ack was lost, or a message"
assert len(got) == 250 and all(delivery.redelivered for delivery in got)
again.close()
