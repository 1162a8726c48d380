import greenlet

from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import started_pool

if POOL == "gevent":
    import gevent

    def kill(target, exc):
        gevent.kill(target, exc)
else:
    import eventlet

    def kill(target, exc):
        eventlet.kill(target, exc)


for exc in (greenlet.GreenletExit(), RuntimeError("late")):
    pool, targets, done = started_pool(POOL, 1), [], []
    pool.submit(lambda run: targets.append(greenlet.getcurrent()))
    assert pool.join(10)
    kill(targets[0], exc)  # parked when it arrives
    wait_until(lambda: targets[0].dead)
    for n in range(3):
        pool.submit(lambda run, n=n: done.append(n))
    assert pool.join(10) and done == [0, 1, 2], (exc, done)
    assert pool.busy == 0
