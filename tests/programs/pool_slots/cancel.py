from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import Gate, started_pool

pool, gate, called = started_pool(POOL, 1), Gate(), []
first = pool.submit(gate)
wait_until(lambda: gate.inside == 1)
second, third = pool.submit(lambda run: called.append(2)), pool.submit(lambda run: called.append(3))
assert first.cancel() is False
assert second.cancel() is True and second.cancel() is False and second.ended
assert pool.waiting == 1
gate.open()
assert pool.join(10) and called == [3] and third.cancel() is False
