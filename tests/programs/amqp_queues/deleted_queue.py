import kombu

from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source, publish, pump_quiet, pump_until
from tests.support.patched import POOL

queues = [QueueSpec("q", max_priority=5), QueueSpec("other")]
source = open_source(POOL, URL, got.append)
source.start(queues, 10)
with kombu.Connection(URL) as other:
    other.default_channel.queue_delete("q")
pump_quiet(source, 0.5)
publish(URL, queues[0], [1])
publish(URL, queues[1], [2])
pump_until(source, lambda: len(got) == 2)
source.close()
