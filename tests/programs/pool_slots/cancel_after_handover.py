from greenworker.errors import StopTask
from tests.support.patched import POOL
from tests.support.pool.pool_scenes import started_pool

pool, called = started_pool(POOL, 1), []
fresh = pool.submit(lambda run: called.append("fresh"))  # to a new slot
assert fresh.throw(StopTask()) is False and fresh.cancel() is True
assert pool.join(10)
parked = pool.submit(lambda run: called.append("parked"))  # to a parked one
assert parked.cancel() is True
assert pool.join(10) and called == []
pool.submit(lambda run: called.append("next"))
assert pool.join(10) and called == ["next"] and pool.busy == 0
