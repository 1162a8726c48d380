import sys
import time

from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source, pump_quiet
from tests.support.patched import POOL

source = open_source(POOL, URL, got.append, heartbeat=1.0)
source.start([QueueSpec("q")], 10)
pump_quiet(source, 4.0)  # longer than the broker waits for ours
print("freeze", flush=True)
sys.stdin.readline()
began = time.monotonic()
try:
    if sys.argv[2] == "awaiting a reply":
        source.start([QueueSpec("another")], 10)
    pump_quiet(source, 20)
except ConnectionLostError:
    lost_after = time.monotonic() - began
    assert 0.9 < lost_after < 4.0, lost_after
else:
    raise AssertionError("not noticed")
began = time.monotonic()
source.close()
assert time.monotonic() - began < 1.0
