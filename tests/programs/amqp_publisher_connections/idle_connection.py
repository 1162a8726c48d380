import sys
import time

import greenworker.broker.connection_pool as module
from tests.programs.amqp_common import URL, fetch, outgoing
from tests.support.broker.amqp_scenes import open_publisher

publisher = open_publisher(URL, connections=1, heartbeat=1.0)
publisher.publish(outgoing(1))
link = publisher._pool._idle[0][0]
time.sleep(3.0)  # the broker gives up after two heartbeats of silence
publisher.publish(outgoing(2))
assert publisher._pool._idle[0][0] is link
module.IDLE_LIMIT = 0.0
publisher.publish(outgoing(3))
assert publisher._pool._idle[0][0] is not link
assert fetch(sys.argv[2], 3) == [1, 2, 3]
publisher.close()
