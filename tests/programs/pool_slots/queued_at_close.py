from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import Gate, started_pool

pool, gate, called = started_pool(POOL, 2), Gate(), []
for _ in range(2):
    pool.submit(gate)
for n in range(5):
    pool.submit(lambda run, n=n: called.append(n))
wait_until(lambda: gate.inside == 2)
pool.close()
gate.open()
assert pool.join(10) and sorted(called) == [0, 1, 2, 3, 4] and pool.busy == 0
