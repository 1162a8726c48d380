from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.amqp_scenes import number_of, open_source, publish, pump_quiet, pump_until
from tests.support.patched import POOL

queue = QueueSpec("q")
publish(URL, queue, range(2000))
source = open_source(POOL, URL, got.append)
source.start([queue], 1000)
pump_until(source, lambda: got)
source.stop()
handed_out = len(got)
for delivery in got:
    delivery.ack()
pump_quiet(source, 0.3)
assert len(got) == handed_out
assert source.unsettled == 0, "what came after the stop was not given back"
source.close()
got.clear()
again = open_source(POOL, URL, got.append)
again.start([queue], 3000)
pump_until(again, lambda: len(got) == 2000 - handed_out)
pump_quiet(again, 0.2)
assert len({number_of(delivery) for delivery in got}) == len(got) == 2000 - handed_out
again.close()
