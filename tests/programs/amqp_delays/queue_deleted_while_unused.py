import dataclasses

import kombu

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import envelope, open_publisher, open_source, pump_until
from tests.support.patched import POOL

queue = QueueSpec("q", arguments={"x-expires": 600_000})  # so it has no relay, and depends on its binding
publisher = open_publisher(URL)
added = dataclasses.replace(queue, name="added")
parked = [Outgoing(envelope(number), each.name, queue=each) for number, each in enumerate([queue, added])]
publisher.publish(parked)
publisher.publish([dataclasses.replace(message, delay=4.0) for message in parked])
with kombu.Connection(URL) as other:
    for name in ("q", "added"):
        other.default_channel.queue_delete(name)
source = open_source(POOL, URL, got.append)
source.start([queue], 10)
source.add_queue(added, retry=True)
pump_until(source, lambda: len(got) == 2, timeout=10)
source.close()
publisher.close()
