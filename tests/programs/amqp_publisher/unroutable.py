import dataclasses
import time

from greenworker.broker.publisher import Outgoing
from tests.programs.amqp_common import URL, failure, fetch, outgoing, queue
from tests.support.broker.amqp_scenes import envelope, open_publisher

publisher = open_publisher(URL)
lost = Outgoing(envelope(9), "nowhere")
error = failure(publisher, [*outgoing(1), lost, *outgoing(2)])
assert "no queue is bound" in error and "'nowhere'" in error, error
assert "no exchange 'x'" in failure(publisher, [Outgoing(envelope(9), "q", exchange="x")])
missing = dataclasses.replace(queue, name="other", declare=False)
began = time.monotonic()
assert "queue other does not exist on the broker" in failure(publisher, [Outgoing(envelope(9), "other", queue=missing)])
assert time.monotonic() - began < 2, "tried again what trying again does not mend"
publisher.publish(outgoing(3))
assert fetch(URL, 3) == [1, 2, 3]
publisher.close()
assert "closed" in failure(publisher, outgoing(4))
