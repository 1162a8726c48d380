import dataclasses
import hashlib

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import envelope, open_publisher, open_source, pump_until
from tests.support.patched import POOL

body = bytes(range(256)) * (100 * 4096)
assert len(body) == 100 * 2**20
queue = QueueSpec("q")
publisher = open_publisher(URL, timeout=40.0)
publisher.publish([Outgoing(dataclasses.replace(envelope(1), body=body), "q", queue=queue)])
publisher.publish([Outgoing(envelope(2), "q", queue=queue)])
source = open_source(POOL, URL, got.append)
source.start([queue], 10)
pump_until(source, lambda: len(got) == 2)
assert hashlib.sha256(got[0].envelope.body).digest() == hashlib.sha256(body).digest()
for delivery in got:
    delivery.ack()
source.flush()
source.close()
