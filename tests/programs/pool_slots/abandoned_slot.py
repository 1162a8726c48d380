from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import Gate, started_pool

pool, gate, done = started_pool(POOL, 2), Gate(), []
stuck = [pool.submit(lambda run: gate()) for _ in range(2)]
wait_until(lambda: gate.inside == 2)
waiting = [pool.submit(lambda run: done.append(run)) for _ in range(3)]
assert pool.abandon(stuck[0]) is True and pool.abandon(stuck[0]) is False
wait_until(lambda: len(done) == 3)
assert pool.abandon(stuck[1]) is True
assert pool.busy == 0 and pool.join(5) is True
others = [pool.submit(lambda run: gate()) for _ in range(2)]
wait_until(lambda: gate.inside == 4)
assert pool.abandon(others[0]) is False, "never more of them than slots"
gate.open()
wait_until(lambda: all(run.ended for run in stuck + others))
pool.submit(lambda run: done.append(run))
wait_until(lambda: len(done) == 4)
assert pool.size == 2 and pool.busy == 0
