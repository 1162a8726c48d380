from greenworker.errors import StopTask
from greenworker.pool.base import RunState
from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import Gate, started_pool

pool, gate, ended = started_pool(POOL, 3), Gate(), []


def job(run):
    run.interruptible = True
    try:
        gate()
    except StopTask:
        ended.append(run)
    finally:
        run.interruptible = False


runs = [pool.submit(job) for _ in range(5)]
wait_until(lambda: len(pool.runs()) == 3)
assert pool.terminate(StopTask()) == 3
assert pool.join(10) and set(ended) == set(runs[:3])
assert [run.state for run in runs[3:]] == [RunState.CANCELLED] * 2
