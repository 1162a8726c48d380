import logging
import os
import threading
import time

from greenworker.base.clock import SystemClock
from greenworker.execution.watchdog.blocking import SAMPLE_INTERVAL, BlockPolicy, BlockWatch
from greenworker.execution.watchdog.lag import Lag
from greenworker.green.backends import get_backend
from greenworker.worker.timer import HeapTimer
from tests.support.patched import POOL
from tests.support.polling import wait_until

logging.basicConfig()
green, clock, alive = get_backend(POOL), SystemClock(), []
timer = HeapTimer(clock)
lag = Lag(timer, clock)


def keep_alive():
    alive.append(time.thread_time())


block_policy = BlockPolicy(
    block_after=0.3, expire=lambda _: False, keep_alive=keep_alive, held_limit=60.0, on_held=lambda seconds: None
)
watch = BlockWatch(green, lag, clock, block_policy)
for _ in range(10_000):
    threading.Thread(target=time.sleep, args=(60.0,), daemon=True).start()
timer.start()
lag.start()
watch.start()
until = time.monotonic() + 1.5
while time.monotonic() < until:
    pass
wait_until(lambda: watch.longest, what="the end of the block to be seen")
assert len(alive) >= 3 and len(watch.longest) == 1, (alive, watch.longest)
looks = (alive[-1] - alive[0]) / (0.25 * (len(alive) - 1)) * SAMPLE_INTERVAL
watch.stop()
lag.stop()
print(looks, flush=True)
os._exit(0)  # without ending 10,000 greenlets first
