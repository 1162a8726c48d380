import os
import time

from greenworker.base.clock import SystemClock
from greenworker.execution.watchdog.blocking import BlockPolicy, BlockWatch
from greenworker.execution.watchdog.lag import Lag
from greenworker.green.backends import get_backend
from greenworker.worker.timer import HeapTimer
from tests.support.patched import POOL
from tests.support.polling import wait_until

os.dup2(1, 2)  # run_patched returns what is written to standard output
clock = SystemClock()
timer = HeapTimer(clock)
lag = Lag(timer, clock)
block_policy = BlockPolicy(
    block_after=0.1,
    expire=lambda _: False,
    keep_alive=lambda: None,
    held_limit=0.2,
    on_held=lambda seconds: print("it was held", flush=True),
)
watch = BlockWatch(get_backend(POOL), lag, clock, block_policy)


def looked():
    return watch._wake_at > time.monotonic()  # the native thread has set its timer for the next look


timer.start()
lag.start()
watch.start()
wait_until(looked)


def hold(seconds):
    until = time.monotonic() + seconds
    next(filter(until.__le__, iter(time.monotonic, None)))  # all in C
