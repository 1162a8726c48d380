import greenlet

from greenworker.errors import StopTask
from greenworker.pool.base import RunState
from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import Gate, started_pool


class Odd(BaseException):
    pass


pool, done = started_pool(POOL, 2), []


def failing(exc):
    def job(run):
        run.interruptible = True
        raise exc

    return job


for exc in (ValueError(), Odd(), SystemExit(1), KeyboardInterrupt(), greenlet.GreenletExit(), StopTask()):
    run = pool.submit(failing(exc))
    assert pool.join(10), exc
    assert run.state is RunState.ENDED and run.interruptible is False
gate = Gate()
for _ in range(2):
    pool.submit(gate)
wait_until(lambda: gate.inside == 2)
gate.open()
assert pool.join(10) and pool.busy == 0
