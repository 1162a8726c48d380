from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source, publish, pump_quiet, pump_until
from tests.support.patched import POOL

queue = QueueSpec("q")
source = open_source(POOL, URL, got.append)
source.start([queue], 4_000)
publish(URL, queue, range(300))
pump_until(source, lambda: len(got) == 300)
channels = {delivery.channel for delivery in got}
assert len(channels) == 2, channels
source.set_prefetch(100)  # the second channel consumes no more, what it delivered stays
pump_quiet(source, 0.1)
for delivery in got:
    delivery.ack()
source.flush()
assert source.unsettled == 0
publish(URL, queue, range(300, 420))
pump_until(source, lambda: len(got) == 400)
pump_quiet(source, 0.2)
assert len(got) == 400 and len({delivery.channel for delivery in got[300:]}) == 1
source.close()
