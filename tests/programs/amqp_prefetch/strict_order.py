from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source, publish, pump_quiet, pump_until
from tests.support.patched import POOL

queues = [QueueSpec("first"), QueueSpec("second"), QueueSpec("third")]
publish(URL, queues[2], range(20))
publish(URL, queues[1], range(20))
source = open_source(POOL, URL, got.append, strict_order=True)
source.start(queues, 5)
pump_until(source, lambda: len(got) == 5)
publish(URL, queues[0], range(20))
pump_quiet(source, 0.3)
assert source.unsettled == 5 and len(got) == 5
for at in range(60):
    got[at].ack()
    pump_quiet(source, 0.05)  # work that takes longer than the broker takes to send what replaces it
order = [delivery.queue for delivery in got[5:]]
assert order == sorted(order) and len(order) == 55, order  # "first", "second", "third"
source.close()
