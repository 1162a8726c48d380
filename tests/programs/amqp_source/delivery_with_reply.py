import select
import time

from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import number_of, open_source, publish
from tests.support.patched import POOL

queue = QueueSpec("q")
publish(URL, queue, [1, 2])
source = open_source(POOL, URL, got.append)
source.start([queue], 1)
connection = source.connection
while not connection.buffered:  # what a reply's wait does when both come in one chunk
    assert select.select([connection.sock], [], [], 10)[0], "the broker delivered nothing"
    connection._receive()
began = time.monotonic()
source.pump(10)
assert time.monotonic() - began < 5, "it waited for the socket"
assert [number_of(delivery) for delivery in got] == [1]
source.close()
