import time

from greenworker.broker.connection_pool import ConnectionPool
from greenworker.errors import PublishError
from tests.programs.amqp_publisher_connections.common import kill, spawn
from tests.support.polling import wait_until

pool = ConnectionPool(1)
pool.acquire(0)
outcomes = []


def line_up(timeout):
    def acquire():
        try:
            pool.acquire(time.monotonic() + timeout)
            outcomes.append("acquired")
        except PublishError:
            outcomes.append("timed out")

    ahead = len(pool._waiting)
    greenlet = spawn(acquire)
    wait_until(lambda: len(pool._waiting) > ahead)
    return greenlet


def next_outcome():
    wait_until(lambda: outcomes)
    return outcomes.pop()


# The waiter that keeps time is killed.
first = line_up(1)
line_up(1)
kill(first)
assert next_outcome() == "timed out"

# A waiter is killed after it was woken for the permit, but before it has run.
first = line_up(5000)
line_up(5000)
spawn(first.throw)
pool.release(None, usable=False)
assert next_outcome() == "acquired"
assert first.dead and not pool._waiting

# The event loop is blocked for longer than the timeout, and then runs for a few steps.
line_up(1)
line_up(1)
deadline = time.monotonic() + 1.2
while time.monotonic() < deadline:
    pass
line_up(0.2)
assert next_outcome() == "timed out"
for _ in range(2):
    pool.release(None, usable=False)
    assert next_outcome() == "acquired"
