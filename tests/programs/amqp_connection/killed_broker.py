import os
import signal
import sys

from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source, pump_quiet
from tests.support.patched import POOL

source = open_source(POOL, URL, got.append)
source.start([QueueSpec("q")], 10)
os.killpg(int(sys.argv[2]), signal.SIGKILL)
try:
    pump_quiet(source, 10)
except ConnectionLostError as exc:
    assert str(exc)
else:
    raise AssertionError("not noticed")
source.close()
