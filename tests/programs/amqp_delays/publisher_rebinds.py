import kombu

from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, outgoing
from tests.support.broker.amqp_scenes import open_publisher
from tests.support.polling import wait_until

queue = QueueSpec("q", arguments={"x-expires": 600_000})  # so it has no relay, and depends on its binding
publisher = open_publisher(URL, connections=1)
publisher.publish(outgoing(0, delay=1.0, queue=queue))
with kombu.Connection(URL) as other:
    channel = other.default_channel
    channel.queue_delete("q")
    publisher.publish(outgoing(1, queue=queue))  # declares the queue again
    assert channel.basic_get("q", no_ack=True) is not None
    publisher.publish(outgoing(2, delay=1.0, queue=queue))
    wait_until(lambda: channel.basic_get("q", no_ack=True) is not None, timeout=10)
publisher.close()
