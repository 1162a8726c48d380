import contextvars
import sys
import time

from tests.support.patched import POOL
from tests.support.pool.pool_scenes import started_pool

variable = contextvars.ContextVar("variable", default="clean")
pool, seen = started_pool(POOL, 1, reuse=sys.argv[1] == "True"), []
variable.set("the submitter's")


def job(run):
    seen.append(variable.get())
    variable.set("dirty")
    time.sleep(0)
    assert variable.get() == "dirty"


for _ in range(3):
    pool.submit(job)
assert pool.join(10)
assert seen == ["clean"] * 3, seen
