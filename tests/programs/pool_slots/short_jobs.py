import time

from tests.support.patched import POOL
from tests.support.pool.pool_scenes import started_pool

pool, done, turns = started_pool(POOL, 1), [], []
for _n in range(2000):
    pool.submit(lambda run: done.append(True))
while len(done) < 2000:
    turns.append(len(done))
    time.sleep(0)
assert len(turns) > 5, turns
