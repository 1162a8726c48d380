from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from tests.programs.amqp_common import URL, got
from tests.support.amqp_scenes import envelope, open_publisher, open_source, pump_quiet, pump_until
from tests.support.patched import POOL

queue = QueueSpec("q", exchange="shop", exchange_type="topic", routing_key="orders.#")
publisher = open_publisher(URL)
publisher.publish([Outgoing(envelope(1, priority=5, reply_to="me"), "orders.new", exchange="shop", queue=queue)])
source = open_source(POOL, URL, got.append)
source.start([queue], 10)
pump_until(source, lambda: got)
[delivery] = got
sent = envelope(1, priority=5, reply_to="me")
assert delivery.envelope == sent, (delivery.envelope, sent)
assert (delivery.queue, delivery.exchange, delivery.routing_key) == ("q", "shop", "orders.new")
assert delivery.redelivered is False and source.unsettled == 1
assert delivery.ack() is True and delivery.requeue() is False
source.flush()
assert source.unsettled == 0
source.close()
assert delivery.channel.closed

again = open_source(POOL, URL, got.append)
again.start([queue], 10)
pump_quiet(again, 0.3)
assert len(got) == 1, "an acked message came again"
again.close()
