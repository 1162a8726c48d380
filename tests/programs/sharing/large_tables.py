"""Checks that an examination does not copy large containers. A child would also copy the pages of their items."""

import collections
import functools
import time
import tracemalloc

from celery import Celery

from greenworker.watch.celery_runs import CeleryWatch

app = Celery(fixups=())
watch = CeleryWatch(in_tests=False)
ITEMS = 300_000  # a list of them takes 2.4 MB


class Lazy(dict):
    def __len__(self):
        raise AssertionError("the examination has run the project's code")


@functools.lru_cache(maxsize=ITEMS)
def remembered(number):
    return number


numbers = list(map(remembered, range(ITEMS)))
tables = [kind(numbers) for kind in (set, tuple, collections.deque, dict.fromkeys, Lazy.fromkeys)]
loaded = [{}]


@app.task
def look_up(grows):
    time.sleep(0.001)
    remembered(len(tables))
    if grows:
        loaded[0].update(tables[3])  # it was small at the start of the run
    if not tracemalloc.is_tracing():
        tracemalloc.start()


look_up.apply([False]).get()  # A first run has no snapshot.
for _ in range(2):
    tracemalloc.stop()
    loaded[0] = {}
    look_up.apply([True]).get()
    _, after_run = tracemalloc.get_traced_memory()
    tracemalloc.reset_peak()
    look_up.apply([False]).get()
    _, in_whole_run = tracemalloc.get_traced_memory()
    assert max(after_run, in_whole_run) < 1_500_000, (after_run, in_whole_run)
assert watch.examinations[look_up.name].is_complete, watch.hazards.all()
