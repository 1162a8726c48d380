import time

from greenworker.base.clock import SystemClock
from greenworker.execution.watchdog import blocking as blocks
from greenworker.execution.watchdog.lag import Lag
from greenworker.green.backends import get_backend
from greenworker.worker.timer import HeapTimer
from tests.support.patched import POOL

clock, alive = SystemClock(), []
timer = HeapTimer(clock)
lag = Lag(timer, clock)
block_policy = blocks.BlockPolicy(
    block_after=60.0,
    expire=lambda _: False,
    keep_alive=lambda: alive.append(True),
    held_limit=60.0,
    on_held=lambda seconds: None,
)
watch = blocks.BlockWatch(get_backend(POOL), lag, clock, block_policy)
timer.start()
lag.start()
watch.start()
while len(alive) < 2:
    pass
blocks.MAX_BLOCK = blocks.LONG_BLOCK  # this block has lasted longer
before, until = len(alive), time.monotonic() + 3 * blocks.LONG_BLOCK
while time.monotonic() < until:
    pass
assert len(alive) <= before + 1, (before, alive)  # one call may have been on its way
watch.stop()
