import dataclasses
import sys

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import envelope, number_of, open_publisher, open_source
from tests.support.patched import POOL
from tests.support.polling import wait_until

queue = QueueSpec("q")
publisher = open_publisher(URL, tls_ca=sys.argv[2])
messages = [Outgoing(envelope(number), "q", queue=queue) for number in range(1000)]
messages[500] = dataclasses.replace(messages[500], envelope=dataclasses.replace(envelope(500), body=b"x" * 3_000_000))
publisher.publish(messages)
source = open_source(POOL, URL, got.append, tls_ca=sys.argv[2])
source.start([queue], 50)
settled = 0


def turn():
    global settled
    source.pump(0.2)
    while settled < len(got):
        got[settled].ack()
        settled += 1


wait_until(lambda: len(got) == 1000, 30.0, step=turn)
source.flush()
assert sorted(map(number_of, got)) == list(range(1000)) and source.unsettled == 0
assert max(len(delivery.envelope.body) for delivery in got) == 3_000_000
source.close()
publisher.close()
