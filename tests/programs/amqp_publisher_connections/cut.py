import sys
import time

from greenworker.broker.amqp.publisher import CHUNK_SIZE
from tests.programs.amqp_common import URL, fetch, outgoing
from tests.support.broker.amqp_scenes import open_publisher

publisher = open_publisher(URL)
number = rounds = 0
deadline = time.monotonic() + 3
while rounds < 2 or time.monotonic() < deadline:
    count = 20 if rounds % 2 else 3 * CHUNK_SIZE  # the latter while they are being made
    made = outgoing(*range(number, number + count))
    publisher.publish(made if rounds % 2 else iter(made), timeout=20)
    number += count
    rounds += 1
found = fetch(sys.argv[2], number, prefetch=60_000)  # what is published twice comes twice
assert set(found) == set(range(number))
publisher.close()
