import gc
import threading
import time

import greenlet

from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import started_pool

pool = started_pool(POOL, 10, reuse=False)


def job(run):
    threading.current_thread()
    time.sleep(0)


def live():
    gc.collect()
    return sum(isinstance(o, greenlet.greenlet) for o in gc.get_objects())


def threads():
    return len(threading._active)


def left():
    return max(live(), threads())


def run_jobs(count, most):
    for _ in range(count):
        pool.submit(job)
    assert pool.join(10)
    wait_until(lambda: left() <= most)  # the last of them end after their jobs


run_jobs(20, 100)
most = left() + 5
run_jobs(500, most)
pool = started_pool(POOL, 50)
for _ in range(50):
    pool.submit(job)
assert pool.join(10) and len(pool._slots) == 50
pool.stop()
wait_until(lambda: live() <= most)
assert not pool._slots
