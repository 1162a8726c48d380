from greenworker.pool.base import RunState
from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import Gate, started_pool

pool, gate = started_pool(POOL, 2), Gate()
runs = [pool.submit(gate) for _ in range(10)]
wait_until(lambda: gate.inside == 2)
pool.grow(4)
wait_until(lambda: gate.inside == 6)
assert (pool.size, pool.waiting) == (6, 4)
pool.shrink(5)
assert (pool.size, pool.busy, gate.inside) == (1, 6, 6)
gate.open()
assert pool.join(10) and all(run.state is RunState.ENDED for run in runs)
again = Gate()
for _ in range(3):
    pool.submit(again)
wait_until(lambda: again.inside == 1)
assert (pool.busy, pool.waiting) == (1, 2)  # one slot is what is left
pool.shrink(5)
assert pool.size == 1
again.open()
assert pool.join(10)
