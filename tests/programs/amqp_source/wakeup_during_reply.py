import time

from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source, pump_quiet
from tests.support.patched import POOL

source = open_source(POOL, URL, got.append)
source.start([QueueSpec("q")], 1)
pump_quiet(source, 0.2)
source.wake()
source.connection.channel().close()  # waits for two replies
began = time.monotonic()
source.pump(5.0)
assert time.monotonic() - began < 4, "the loop slept"
source.close()
