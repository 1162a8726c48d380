import os
import weakref

from celery import Celery

app = Celery("project", broker=os.environ["BROKER"], backend=os.environ["BROKER"])


class Pool:
    """Like a disposed engine's pool, it is in a reference cycle."""

    def __init__(self):
        self.records = [[self] for _ in range(100)]


@app.task
def peak_pools():
    pools = weakref.WeakSet()
    most = 0
    for _ in range(200):
        pools.add(Pool())
        most = max(most, len(pools))
    return most
