"""Block the event loop for long in one function and briefly in the next, and print the reported location."""

import time

from greenworker.base.clock import SystemClock
from greenworker.execution.watchdog.blocking import NO_TASK, BlockPolicy, BlockWatch
from greenworker.execution.watchdog.lag import Lag
from greenworker.green.backends import get_backend
from greenworker.worker.timer import HeapTimer
from tests.support.patched import POOL

samples = []


def compute():
    while len(samples) < 20:
        pass


def log_success():
    while len(samples) < 23:
        pass


clock = SystemClock()
timer = HeapTimer(clock)
lag = Lag(timer, clock)
block_policy = BlockPolicy(
    block_after=60.0,
    expire=lambda _: False,
    keep_alive=lambda: None,
    held_limit=60.0,
    on_held=lambda seconds: None,
    on_sample=lambda thread, now, due: samples.append(now),
)
watch = BlockWatch(get_backend(POOL), lag, clock, block_policy)
timer.start()
lag.start()
watch.start()
compute()
log_success()
while NO_TASK not in watch.longest:
    time.sleep(0.01)
watch.stop()
print(watch.longest[NO_TASK].location)
