import time

from greenworker.green.backends import get_backend
from greenworker.worker.steps import make_pool
from tests.support.patched import POOL

starts, ends, going_on = [], [], True


def compute(run):
    starts.append(time.monotonic())
    until = time.monotonic() + 0.02
    while time.monotonic() < until:
        pass
    ends.append(time.monotonic())
    if going_on:
        jobs.submit(compute)


jobs = make_pool(POOL, get_backend(POOL), 50, wake=lambda: None)
jobs.start()
for _ in range(50):
    jobs.submit(compute)
waited_for = []
for _ in range(10):
    starts.clear()
    time.sleep(0.05)
    # The timer was set just before the first job started. A time taken before the sleep would be too early if another
    # process got the core in between.
    due = min(starts, default=time.monotonic()) + 0.05
    waited_for.append(sum(end > due for end in ends))
going_on = False
assert jobs.join(20)
print(max(waited_for))
