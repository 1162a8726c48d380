from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, failure, outgoing
from tests.support.broker.amqp_scenes import open_publisher

queue = QueueSpec("q", arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
publisher = open_publisher(URL)
publisher.publish(outgoing(1, queue=queue))
assert "refused" in failure(publisher, outgoing(2, 3, queue=queue))
publisher.close()
