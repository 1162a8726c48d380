import logging
import sys

from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source, publish, pump_quiet, pump_until
from tests.support.patched import POOL

logging.basicConfig(stream=sys.stdout, level=logging.WARNING)
publish(URL, QueueSpec("q", type="quorum"), range(30))
source = open_source(POOL, URL, got.append)
source.start([QueueSpec("q", max_priority=3), QueueSpec("other")], 10)  # as a shared limit this would be a 540
pump_until(source, lambda: len(got) == 10)
pump_quiet(source, 0.2)
assert source.unsettled == len(got) == 10
source.close()
