import kombu

from tests.programs.amqp_common import URL, got, outgoing, queue
from tests.support.broker.amqp_scenes import open_publisher, open_source, pump_until
from tests.support.patched import POOL

publisher = open_publisher(URL, connections=1)
source = open_source(POOL, URL, got.append)
source.start([queue], 10)
publisher.publish(outgoing(0, delay=1.0))  # the topology takes its time
pump_until(source, lambda: len(got) == 1)
publisher.publish(outgoing(1, delay=4.0))
with kombu.Connection(URL) as other:
    other.default_channel.queue_delete("q")
publisher.publish(outgoing(2, delay=2.0))
pump_until(source, lambda: len(got) == 3)
source.close()
publisher.close()
