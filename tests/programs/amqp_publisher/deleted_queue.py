import kombu

from tests.programs.amqp_common import URL, fetch, outgoing
from tests.support.broker.amqp_scenes import open_publisher

publisher = open_publisher(URL, connections=1)
publisher.publish(outgoing(1))
with kombu.Connection(URL) as other:
    other.default_channel.queue_delete("q")
publisher.publish(outgoing(2, 3))
assert fetch(URL, 2) == [2, 3]
publisher.close()
