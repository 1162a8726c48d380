import threading

from greenworker.green.backends import get_backend
from greenworker.pool.base import PoolClosedError, RunState
from greenworker.worker.steps import make_pool
from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import Gate

pool = make_pool(POOL, get_backend(POOL), 1, wake=lambda: None)
pool.stop()  # before start


def refused():
    try:
        pool.submit(lambda run: None)
    except PoolClosedError as exc:
        return str(exc)


assert "was not started, or was closed" in refused()
pool.start()
gate, called = Gate(), []
pool.submit(gate)
wait_until(lambda: gate.inside == 1)
waiting = pool.submit(lambda run: called.append(1))
pool.close()
pool.close()
assert refused() and pool.waiting == 1
threading.Timer(0.1, gate.open).start()
pool.stop()
pool.stop()
assert waiting.state is RunState.CANCELLED and called == [] and pool.busy == 0
