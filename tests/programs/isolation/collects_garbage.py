"""Compute and collect garbage on a CPU that two other processes want too. Print the blocks that were reported."""

import contextvars
import gc
import os
import subprocess
import sys
import time

from greenworker.green.block_timer import block_timer

from greenworker.green.backends import get_backend

OWNER = contextvars.ContextVar("owner")
OWNER.set("task")


def spend(seconds, work):
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        work()


os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
spin = "import time\nend = time.time() + 30\nwhile time.time() < end: pass"
rivals = [subprocess.Popen([sys.executable, "-Sc", spin]) for _ in range(2)]
try:
    timer = block_timer(get_backend("gevent"), OWNER, lambda owner, seconds: print(seconds))
    timer.start()
    spend(0.15, lambda: None)
    spend(0.3, gc.collect)
    timer.lap()
finally:
    for rival in rivals:
        rival.kill()
