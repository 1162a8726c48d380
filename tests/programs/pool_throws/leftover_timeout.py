import importlib
import time

import greenlet

from tests.support.patched import POOL
from tests.support.pool.pool_scenes import started_pool

Timeout = importlib.import_module(POOL).Timeout
from greenworker.green.backends import get_backend

for _ in range(2):
    get_backend(POOL).track_timeouts()  # twice is as good as once
pool, served, hit = started_pool(POOL, 1), [], []


def careless(run):
    served.append(greenlet.getcurrent())
    for _ in range(100):
        Timeout(30).cancel()  # noted and over: not kept
    Timeout(0.05)
    Timeout(0.05).start() if POOL == "gevent" else None
    if POOL == "gevent":
        Timeout.start_new(0.05)
    assert len(served[0].__dict__["greenworker_timeouts"]) < 50


def next_one(run):
    served.append(greenlet.getcurrent())
    try:
        time.sleep(0.2)
    except BaseException as exc:
        hit.append(exc)


pool.submit(careless)
assert pool.join(10)
pool.submit(next_one)
assert pool.join(10)
assert hit == [] and served[0] is served[1]
