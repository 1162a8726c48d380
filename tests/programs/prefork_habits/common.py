from functools import partial
from types import SimpleNamespace

from greenworker.base.current import CURRENT
from greenworker.green.backends import get_backend
from tests.support.patched import POOL
from tests.support.pool.pool_scenes import started_pool

get_backend(POOL).install_context_inheritance()


def run_tasks(*bodies):
    """Run the functions concurrently as tasks, and return their results."""
    pool = started_pool(POOL, len(bodies))
    results = {}
    errors = []

    def job(number, run):
        CURRENT.set(SimpleNamespace(run=run))
        run.interruptible = True
        try:
            results[number] = bodies[number]()
        except BaseException as exc:
            errors.append(exc)

    for number in range(len(bodies)):
        pool.submit(partial(job, number))
    finished = pool.join(30)
    if errors:
        raise errors[0]
    assert finished
    return [results[number] for number in range(len(bodies))]
