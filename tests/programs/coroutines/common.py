import asyncio

from greenworker.execution.coroutines import CoroutineRunner
from greenworker.green.backends import get_backend
from tests.support.patched import POOL
from tests.support.pool.pool_scenes import started_pool

LIB = get_backend(POOL)
runner = CoroutineRunner(LIB)
get_ident = LIB.original("_thread", "get_ident")
never = asyncio.Event()


def in_pool(*bodies, size=10):
    pool, outcome = started_pool(POOL, size), [None] * len(bodies)

    def job(n, body):
        def call(run):
            run.interruptible = True
            try:
                outcome[n] = runner.run(body())
            except BaseException as exc:
                outcome[n] = exc
            finally:
                run.interruptible = False

        return call

    return pool, [pool.submit(job(n, body)) for n, body in enumerate(bodies)], outcome


def finish():
    runner.stop()
    runner.stop()  # it is idempotent
    print("passed")
