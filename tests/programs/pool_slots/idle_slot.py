import contextvars
import weakref

from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import started_pool


class Message:
    pass


variable, left = contextvars.ContextVar("variable"), weakref.WeakSet()


def job(run):
    variable.set(Message())
    left.add(variable.get())


pool = started_pool(POOL, 1)
pool.submit(job)
assert pool.join(10)
wait_until(lambda: not left)
