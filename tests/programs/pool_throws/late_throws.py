from greenworker.errors import SoftTimeLimitExceeded
from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import Gate, started_pool

pool = started_pool(POOL, 200)
outcome, gates = {"first": [], "second": []}, {"first": Gate(), "second": Gate()}


def job(which):
    def body(run):
        run.interruptible = True
        try:
            gates[which]()
            outcome[which].append("done")
        except SoftTimeLimitExceeded:
            outcome[which].append("limited")
        finally:
            run.interruptible = False

    return body


first = [pool.submit(job("first")) for _ in range(200)]
wait_until(lambda: len(pool.runs()) == 200)
for run in first:
    run.throw(SoftTimeLimitExceeded())
    run.throw(SoftTimeLimitExceeded())
second = [pool.submit(job("second")) for _ in range(200)]
for run in first:
    run.throw(SoftTimeLimitExceeded())
wait_until(lambda: len(outcome["first"]) == 200 and gates["second"].inside == 200)
for run in first:
    run.throw(SoftTimeLimitExceeded())
gates["second"].open()
assert pool.join(10)
assert outcome == {"first": ["limited"] * 200, "second": ["done"] * 200}
