import kombu

from greenworker.broker.amqp import delays
from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, outgoing
from tests.support.broker.amqp_scenes import open_publisher
from tests.support.polling import wait_until

queue = QueueSpec("q", arguments={"x-expires": 600_000})  # so it has no relay, and depends on its binding
publisher = open_publisher(URL, connections=1)
publisher.publish(outgoing(0, delay=1.0, queue=queue))  # the topology takes its time
with kombu.Connection(URL) as other:
    channel = other.default_channel

    def came():
        message = channel.basic_get("q", no_ack=True)
        return None if message is None else int(message.properties["correlation_id"])

    wait_until(lambda: came() == 0, timeout=10)
    publisher.publish(outgoing(1, delay=2.0, queue=queue))
    channel.queue_delete("q")
    client = open_publisher(URL)
    client.publish(outgoing(2, queue=queue))
    assert came() == 2
    wait_until(lambda: came() == 1, timeout=10)
    channel.queue_delete("q")
    delays.ROUTE_TTL = 0.0
    publisher.publish(outgoing(3, delay=1.0, queue=queue))
    wait_until(lambda: came() == 3, timeout=10)
client.close()
publisher.close()
