import kombu

import greenworker.broker.amqp.consumption as module
from greenworker.broker.delivery import QueueSpec
from greenworker.errors import BrokerError
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source, publish, pump_quiet, pump_until
from tests.support.patched import POOL

module.MIN_RETRY_DELAY = 0.2
ours, theirs = QueueSpec("ours"), QueueSpec("theirs")
not_ours = QueueSpec("theirs", declare=False)
publish(URL, theirs, [])
source = open_source(POOL, URL, got.append)
source.start([ours, not_ours], 10)
with kombu.Connection(URL) as other:
    other.default_channel.queue_delete("theirs")
pump_quiet(source, 0.5)
source.cancel_queue("theirs")
try:
    source.add_queue(not_ours)
except BrokerError as exc:
    assert "queue theirs does not exist on the broker" in str(exc)
else:
    raise AssertionError("added, but not there")
source.add_queue(not_ours, retry=True)
pump_quiet(source, 0.5)
publish(URL, theirs, [1])
pump_until(source, lambda: len(got) == 1)
source.close()
