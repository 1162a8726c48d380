"""Percentiles and sums of costs, the header of a parked message, and what doctor says about the parts."""

from __future__ import annotations

import math
import random
from bisect import bisect_left
from collections import Counter
from dataclasses import replace

import pytest

from greenworker.control.diagnosis.costs import explain, summarize_costs
from greenworker.protocol.costs import BOUNDS, MAX_HOSTS, RUN, RUN_KEYS, costs_since, describe_tasks, percentiles, plus
from greenworker.protocol.message import Envelope
from greenworker.protocol.waiting import WAITING_SINCE, mark_waiting, parked_since


@pytest.mark.parametrize("seed", range(20))
def test_percentiles_are_within_a_tenth(seed):
    source = random.Random(seed)
    typical, spread = source.uniform(-3, 7), source.choice([0, 0.2, 1])
    times = sorted(source.lognormvariate(typical, spread) for _ in range(source.choice([1, 7, 500])))
    costs = Counter(RUN_KEYS[bisect_left(BOUNDS, seconds)] for seconds in times)
    exact = [times[math.ceil(fraction * len(times)) - 1] for fraction in (0.5, 0.95, 0.99)]
    assert percentiles(costs, RUN, (0.5, 0.95, 0.99)) == pytest.approx(exact, rel=0.075)


def test_a_part_that_has_not_grown_stays_known():
    before = {"idle": {"runs": 1}, "busy": {"runs": 1, "seconds": 1.0, "calls": 0.0, "run:3": 1}}
    now = {**before, "busy": {"runs": 2, "seconds": 3.0, "calls": 0.0, "run:3": 1, "run:4": 1}}
    [row] = describe_tasks(costs_since(now, before))
    assert (row["runs"], row["parts"]["calls"], row["parts"]["cpu"], row["parts"]["other"]) == (1, 0.0, None, 2.0)


def test_hosts_are_bounded():
    total = {}
    for number in range(100):
        total = plus(total, {f"host:{number}": 1.0})
    assert len(total) == MAX_HOSTS + 1 and sum(total.values()) == 100


def test_waiting_since_holds_for_one_attempt():
    parked = mark_waiting(Envelope(b"", None, None, {"id": "a", "retries": 0}, {"timestamp": 5}), 100.0)
    assert parked_since(mark_waiting(parked, 200.0)) == 100.0
    assert parked_since(replace(parked, properties={"timestamp": 6})) is None
    for changes in {"retries": 1}, {"id": "b"}, {WAITING_SINCE: 7}, {WAITING_SINCE: "nan 0 5 a"}, {WAITING_SINCE: "x"}:
        other = replace(parked, headers={**parked.headers, **changes})
        assert parked_since(other) is None
        assert parked_since(mark_waiting(other, 200.0)) == 200.0


@pytest.mark.parametrize(
    ("costs", "expected"),
    [
        ({"cpu": 9}, "computes for 90 %"),
        ({"database": 8, "queries": 4000}, "400.0 queries a run, of 2.0 ms each. Fewer"),
        ({"database": 8, "queries": 10}, "missing indexes"),
        ({"calls": 8, "host:{x}:443": 7, "host:b:80": 1}, "in calls, mostly to {x}:443."),
        ({"calls": 8, "failed": 3, "retried": 3}, "most of its runs fail"),
        ({"calls": 8, "failed": 1}, "run more at once"),
        ({"connection": 6, "database": 2}, "enlarge the pool"),
        ({"loop": 7, "cpu": 1}, "which is busy mostly with hog"),
        ({"cpu": 1, "calls": 0}, "on other waits"),
        ({"cpu": 1}, None),
        ({"cpu": 3, "calls": 3, "database": 3}, None),
        ({"cpu": 9, "runs": 2}, None),
        ({}, None),
    ],
)
def test_advice_follows_the_largest_part(costs, expected):
    rows = summarize_costs([{"task": {"runs": 10, "seconds": 10, **costs}, "hog": {"runs": 1, "seconds": 5, "cpu": 5}}])
    text = explain(rows[0], rows)
    assert expected in text if expected else text is None
