from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.amqp_scenes import open_source, publish, pump_quiet, pump_until
from tests.support.patched import POOL

queues = [QueueSpec("a"), QueueSpec("b")]
for queue in queues:
    publish(URL, queue, range(50))
source = open_source(POOL, URL, got.append)
source.start(queues, 10)
pump_until(source, lambda: len(got) == 10)
pump_quiet(source, 0.2)
assert source.unsettled == len(got) == 10
source.set_prefetch(25)
pump_until(source, lambda: len(got) == 25)
source.set_prefetch(5)
pump_quiet(source, 0.2)
for delivery in got[:20]:
    delivery.ack()
pump_quiet(source, 0.2)
assert source.unsettled == 5 and len(got) == 25, (source.unsettled, len(got))
source.set_prefetch(0)  # would be unlimited: 1 it is
pump_quiet(source, 0.1)
for delivery in got:
    delivery.ack()
pump_until(source, lambda: len(got) == 26)
pump_quiet(source, 0.2)
assert source.unsettled == 1, source.unsettled
source.close()
