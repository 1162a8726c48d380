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
at_least, at_most = 0.9, 4.0
if sys.argv[2] == "asking late":
    pump_quiet(source, 0.5)  # reads whatever arrived before the freeze
    time.sleep(2.0)
    at_least, at_most = 0.4, 1.9  # the two heartbeats do not begin again with the request
began = time.monotonic()
try:
    if sys.argv[2] != "idle":
        source.start([QueueSpec("another")], 10)
    pump_quiet(source, 20)
except ConnectionLostError:
    lost_after = time.monotonic() - began
    assert at_least < lost_after < at_most, lost_after
else:
    raise AssertionError("not noticed")
began = time.monotonic()
source.close()
assert time.monotonic() - began < 1.0
