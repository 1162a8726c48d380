from greenworker.pool.base import CAPABILITIES, RunState
from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import Gate, started_pool

pool, gate, begun = started_pool(POOL, 3), Gate(), []
assert pool.capabilities is CAPABILITIES[POOL]


def job(number):
    def body(run):
        begun.append(number)
        gate()

    return body


runs = [pool.submit(job(n)) for n in range(8)]
wait_until(lambda: gate.inside == 3)
assert (pool.size, pool.busy, pool.waiting) == (3, 3, 5)
assert set(pool.runs()) == set(runs[:3]) and [r.state for r in runs] == [RunState.RUNNING] * 3 + [RunState.WAITING] * 5
assert pool.join(0.05) is False
gate.open()
assert pool.join(10) is True
assert (pool.busy, pool.waiting) == (0, 0) and all(run.ended for run in runs)
assert sorted(begun) == list(range(8)) and set(begun[:3]) == {0, 1, 2}
assert pool.join(0) is True and pool.run_waiting() is False
