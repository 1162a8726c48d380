from greenworker.errors import StopTask
from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import Gate, started_pool

pool, before, after = started_pool(POOL, 2), Gate(), Gate()


def job(run):
    before()
    run.interruptible = True  # the body would be here
    run.interruptible = False
    after()


run = pool.submit(job)
for gate in before, after:
    wait_until(lambda: gate.inside)
    assert run.throw(StopTask()) is True  # it runs, so it is tried, and dropped
    later = pool.submit(lambda run: None)
    wait_until(lambda: later.ended)  # the hub has tried it, as it keeps the order
    assert gate.inside and run.interrupted is None
    gate.open()
assert pool.join(10)
