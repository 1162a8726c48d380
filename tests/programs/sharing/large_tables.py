"""Checks that an examination does not copy large containers. A child would also copy the pages of their items."""

import collections
import functools
import time
import tracemalloc

from greenworker.watch.shared_state.examination import Examiner
from greenworker.watch.shared_state.source import ProjectCode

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


def look_up():
    time.sleep(0.001)
    return remembered(1), tables, loaded


examiner = Examiner(ProjectCode(["__main__"]))
for number in range(4):
    loaded[0] = {}
    with examiner.examining("look_up", is_warm=number > 0):
        look_up()
        loaded[0].update(tables[3])  # it was small at the start of the run
        tracemalloc.start()
    _, after_run = tracemalloc.get_traced_memory()
    tracemalloc.reset_peak()
    with examiner.examining("look_up", is_warm=True):
        look_up()
    _, in_whole_run = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert max(after_run, in_whole_run) < 1_500_000, (after_run, in_whole_run)
assert examiner.result == (True, []), examiner.result
