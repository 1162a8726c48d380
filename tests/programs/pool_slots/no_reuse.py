import threading

import greenlet

from tests.support.patched import POOL
from tests.support.pool.pool_scenes import started_pool

local, seen, greenlets = threading.local(), [], []
pool = started_pool(POOL, 2, reuse=False)


def job(run):
    seen.append(getattr(local, "value", None))
    local.value = "dirty"
    greenlets.append(greenlet.getcurrent())


for _ in range(20):
    pool.submit(job)
assert pool.join(10) and seen == [None] * 20 and len(set(greenlets)) == 20 and pool.busy == 0
