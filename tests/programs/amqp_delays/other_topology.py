import kombu
from kombu.transport.native_delayed_delivery import declare_native_delayed_delivery_exchanges_and_queues

from tests.programs.amqp_common import URL, fetch, outgoing
from tests.support.broker.amqp_scenes import open_publisher

with kombu.Connection(URL) as other:
    declare_native_delayed_delivery_exchanges_and_queues(other, "classic")
publisher = open_publisher(URL)
publisher.publish(outgoing(1, delay=1.0))
link = publisher._pool._idle[-1][0]
assert len(link._connection.channels) == 2, link._connection.channels  # the connection's own, and the publishing one
assert fetch(URL, 1) == [1]
publisher.close()
