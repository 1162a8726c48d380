"""The watch of the loop in a patched process with many greenlets: what one look costs, and what it sees."""

from __future__ import annotations

import pytest

from tests.support.greenproc import run_patched

in_both = pytest.mark.parametrize("pool", ["gevent", pytest.param("eventlet", marks=pytest.mark.full)])


@pytest.mark.timing
@in_both
def test_a_look_at_ten_thousand_greenlets_takes_under_ten_milliseconds(pool: str) -> None:
    """Processor time of the watching thread, for all of a block of a second, looks and the line in the log included."""
    printed = run_patched(
        pool,
        """
import logging, os, threading, time
from greenworker.base.clock import SystemClock
from greenworker.watchdog.blocking import LOOK_INTERVAL, BlockWatch, BlockPolicy
from greenworker.watchdog.lag import Lag
from greenworker.green.backends import library
from greenworker.worker.timer import HeapTimer
from tests.support.worker import wait_until

logging.basicConfig()
green, clock, alive = library(POOL), SystemClock(), []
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
timer.start(); lag.start(); watch.start()
until = time.monotonic() + 1.5
while time.monotonic() < until:
    pass
wait_until(lambda: watch.longest, what="the end of the block to be seen")
assert len(alive) >= 3 and len(watch.longest) == 1, (alive, watch.longest)
looks = (alive[-1] - alive[0]) / (0.25 * (len(alive) - 1)) * LOOK_INTERVAL
watch.stop(); lag.stop()
print(looks, flush=True)
os._exit(0)  # without ending 10,000 greenlets first
""",
    )
    assert float(printed) < 0.010


@in_both
def test_signs_of_life_end_when_a_block_has_lasted_too_long(pool: str) -> None:
    run_patched(
        pool,
        """
import time
from greenworker.base.clock import SystemClock
from greenworker.watchdog import blocking as blocks
from greenworker.watchdog.lag import Lag
from greenworker.green.backends import library
from greenworker.worker.timer import HeapTimer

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
watch = blocks.BlockWatch(library(POOL), lag, clock, block_policy)
timer.start(); lag.start(); watch.start()
while len(alive) < 2:
    pass
blocks.LONGEST_BLOCK = blocks.LONG  # this block has lasted longer
before, until = len(alive), time.monotonic() + 3 * blocks.LONG
while time.monotonic() < until:
    pass
assert len(alive) <= before + 1, (before, alive)  # one call may have been on its way
watch.stop()
""",
    )


@in_both
@pytest.mark.parametrize("reader", ["gone", "stuck"])
def test_native_threads_go_on_when_nobody_reads_standard_error(pool: str, reader: str) -> None:
    printed = run_patched(
        pool,
        f"""
import logging, os
from greenworker.green.stacks import log_without_locks
from greenworker.green.backends import library

logging.basicConfig()
reading, writing = os.pipe()
if {reader == "gone"}:
    os.close(reading)
os.dup2(writing, 2)
poll = library(POOL).original("select", "poll")
log_without_locks(poll, logging.getLogger(), logging.ERROR, "nobody reads this" * 100_000)
print("it goes on", flush=True)
""",
        timeout=20.0,
    )
    assert printed == "it goes on\n"
