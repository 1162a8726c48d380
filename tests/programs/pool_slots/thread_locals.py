import threading

from tests.support.patched import POOL
from tests.support.pool.pool_scenes import started_pool

local, seen, greenlets = threading.local(), [], []
import greenlet

pool = started_pool(POOL, 1)


def leaks(run):
    seen.append(getattr(local, "value", None))
    local.value = "dirty"
    greenlets.append(greenlet.getcurrent())


for _ in range(3):
    pool.submit(leaks)
assert pool.join(10) and seen == [None] * 3, seen
assert len(set(greenlets)) == 3
del greenlets[:]
for _ in range(3):
    pool.submit(lambda run: greenlets.append(greenlet.getcurrent()))
assert pool.join(10) and len(set(greenlets)) == 1  # clean ones are used again
