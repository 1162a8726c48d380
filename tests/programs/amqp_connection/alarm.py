import sys

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.errors import PublishError
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import envelope, number_of, open_publisher, open_source, publish, pump_until
from tests.support.patched import POOL
from tests.support.polling import wait_until

queue = QueueSpec("q")
publish(URL, queue, range(10))
publisher = open_publisher(URL)
publisher.publish([Outgoing(envelope(10), "q", queue=queue)])
source = open_source(POOL, URL, got.append)
source.start([queue], 5)
print("alarm", flush=True)
sys.stdin.readline()


def refused():
    try:
        publisher.publish([Outgoing(envelope(11), "q", queue=queue)], timeout=1.0)
    except PublishError as exc:
        assert "is not accepting messages" in str(exc), exc
        return True
    return False


assert any(refused() for _ in range(100)), "published during an alarm"  # it takes a moment to reach the connection
assert refused()
assert isinstance(publisher.blocked, str), publisher.blocked
handed_out = 0


def turn():
    global handed_out
    source.pump(0.2)
    for delivery in got[handed_out:]:
        delivery.ack()
    handed_out = len(got)


wait_until(lambda: len(got) >= 11, 30.0, step=turn)  # acks go through: nothing was published over this connection
print("clear", flush=True)
sys.stdin.readline()
publisher.publish([Outgoing(envelope(12), "q", queue=queue)])
assert publisher.blocked is None, publisher.blocked
pump_until(source, lambda: any(number_of(delivery) == 12 for delivery in got))
source.close()
publisher.close()
