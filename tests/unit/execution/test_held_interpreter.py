"""C code that holds the GIL is named while it does so, and a process that was stopped lives on."""

from __future__ import annotations

import pytest

from tests.support.greenproc import run_patched

WATCHED = """
import os, subprocess, sys, threading, time
from greenworker.base.clock import SystemClock
from greenworker.watchdog.blocking import BlockPolicy, BlockWatch
from greenworker.watchdog.lag import Lag
from greenworker.green.backends import library
from greenworker.worker.timer import HeapTimer
from tests.support.worker import wait_until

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
watch = BlockWatch(library(POOL), lag, clock, block_policy)

def looked():
    return watch._back_at > time.monotonic()  # the native thread has set its timer for the next look

timer.start(); lag.start(); watch.start()
wait_until(looked)

def hold(seconds):
    until = time.monotonic() + seconds
    next(filter(until.__le__, iter(time.monotonic, None)))  # all in C

"""
in_both = pytest.mark.parametrize("pool", ["gevent", pytest.param("eventlet", marks=pytest.mark.full)])


@in_both
def test_c_code_that_holds_the_gil_is_named_while_it_does(pool: str) -> None:
    printed = run_patched(
        pool,
        WATCHED
        + """
child = subprocess.Popen(["sh", "-c", "sleep 0.7; echo more than half is over"])
hold(1.0)
child.wait(); watch.stop()
""",
    )
    named, half, _ = printed.partition("more than half is over")
    assert "in hold" in named and half, printed
    assert printed.count("Stack (most recent call first)") == 1


@in_both
def test_a_process_that_is_stopped_and_goes_on_writes_the_stack_of_its_loop_only(pool: str) -> None:
    """Stacks of threads that run meanwhile cannot be read: that crashed one process in a few."""
    printed = run_patched(
        pool,
        WATCHED
        + """
def deep(levels):
    return deep(levels - 1) + 1 if levels else 0

def change_stacks():
    while True:
        deep(50)
        time.sleep(0)

for _ in range(20):
    threading.Thread(target=change_stacks, daemon=True).start()
stops = f"for i in 1 2 3 4 5; do kill -STOP {os.getpid()}; sleep 0.25; kill -CONT {os.getpid()}; sleep 0.05; done"
subprocess.run(["sh", "-c", stops], check=True)
watch.stop()
print("it lives", flush=True)
os._exit(0)
""",
    )
    assert "it lives" in printed
    assert printed.count("Stack (most recent call first)") >= 1
    assert "Thread 0x" not in printed


@in_both
def test_a_process_that_was_stopped_was_not_held(pool: str) -> None:
    """Nor one that was frozen with its container, of which no signal tells."""
    printed = run_patched(
        pool,
        WATCHED
        + """
subprocess.run(["sh", "-c", f"kill -STOP {os.getpid()}; sleep 0.5; kill -CONT {os.getpid()}"], check=True)
wait_until(looked); watch.tell()
print("it was only stopped", flush=True)
hold(0.5)
wait_until(looked); watch.tell(); watch.stop()
""",
    )
    before, stopped, after = printed.partition("it was only stopped")
    assert stopped and "it was held" not in before, printed
    assert "it was held" in after


@in_both
def test_c_code_is_named_in_time_after_an_idle_time(pool: str) -> None:
    printed = run_patched(
        pool,
        WATCHED
        + """
lag.stop()
wait_until(lambda: watch._back_at > time.monotonic() + 1)  # without beats, its pause is long
watch.hurry()
hold(0.5)
watch.stop()
""",
    )
    assert "in hold" in printed


@in_both
def test_without_a_timer_the_worker_starts_all_the_same(pool: str) -> None:
    no_timers = "import resource; resource.setrlimit(resource.RLIMIT_SIGPENDING, (0, 0))"
    printed = run_patched(pool, f"{no_timers}\n{WATCHED}\nwatch.hurry(); watch.stop()")
    assert "will not be named" in printed
