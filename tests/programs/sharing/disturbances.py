"""Runs a task while the watch fails, is interrupted, or has warmed up."""

import cProfile
import pstats

import pytest
from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

from greenworker.watch.celery_runs import CeleryWatch
from greenworker.watch.shared_state.rules import Rules

app = Celery()
watch = CeleryWatch(in_tests=False)
errors, visits = [], []


class Row:
    pass


@app.task
def fill(count):
    for number in range(count):
        row = Row()
        row.number = number


def visit(*args):
    visits.append(None)
    if errors:
        raise errors.pop()


Rules.visit = visit
errors.append(KeyError("secret"))
fill.apply([1]).get()
assert not errors

errors.append(SoftTimeLimitExceeded())
with pytest.raises(SoftTimeLimitExceeded):
    fill.apply([1]).get()

visits.clear()
fill.apply([500_000]).get()
assert 0 < len(visits) < 10

visits.clear()
with cProfile.Profile() as profile:
    fill.apply([1]).get()
assert visits
assert "fill" in pstats.Stats(profile).get_stats_profile().func_profiles

for _ in range(140):
    fill.apply([1])
visits.clear()
for _ in range(100):
    fill.apply([1]).get()
assert not visits
