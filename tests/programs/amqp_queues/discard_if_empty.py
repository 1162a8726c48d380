import kombu

from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source, publish
from tests.support.patched import POOL

source = open_source(POOL, URL, got.append)
source.start([QueueSpec("q")], 10)
for kind in ("classic", "quorum"):
    full, empty = QueueSpec(f"{kind}.full", type=kind), QueueSpec(f"{kind}.empty", type=kind)
    publish(URL, full, [1])
    publish(URL, empty, [])
    for queue in (full, empty, empty):
        source.discard(queue)
    assert source.fetch(full, 1, "q") == 1
    with kombu.Connection(URL) as other:
        try:
            other.default_channel.queue_declare(empty.name, passive=True)
        except other.channel_errors:
            continue
    raise AssertionError(f"{empty.name} is still there")
source.close()
