"""Wait for the GIL, which a thread holds that hardly gets a CPU. Print how many waits inside C were reported."""

import contextvars
import os
import subprocess
import sys
import time

from greenworker.green.block_timer import block_timer

from greenworker.green.backends import get_backend

BACKEND = get_backend("gevent")
OWNER = contextvars.ContextVar("owner")
OWNER.set("task")
sleep = BACKEND.original("time", "sleep")
waits = []


def starve():
    os.nice(10)  # only this thread
    while True:
        sum(range(400_000))


BACKEND.hub()
os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
rival = subprocess.Popen([sys.executable, "-Sc", "import time\nend = time.time() + 30\nwhile time.time() < end: pass"])
try:
    timer = block_timer(BACKEND, OWNER, lambda *_: None, lambda _, seconds: waits.append(seconds))
    timer.start()
    BACKEND.original("_thread", "start_new_thread")(starve, ())
    end = time.monotonic() + 5
    while time.monotonic() < end:
        sleep(0.001)
        timer.lap()
finally:
    rival.kill()
print(len(waits))
