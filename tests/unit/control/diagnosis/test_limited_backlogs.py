"""Which backlogs wait for a limit and how long they need, on made-up replies."""

from __future__ import annotations

import pytest

from greenworker.base.units import DAY
from greenworker.control.diagnosis.limited import later, limited_backlogs, without_outliers
from greenworker.control.diagnosis.model import Deployment, at_least
from greenworker.control.diagnosis.rate_times import seconds_at_rates
from greenworker.control.diagnosis.wire import read
from greenworker.control.limit_waits import PastRun, pace_of


def node(waiting=0, busy=0, **wait):
    limit = {"name": "limit", "tasks": ["a"], "queue": "q", "holds": True, **wait}
    tasks = {"a": {"waiting": {"q": waiting}}}
    return {"slots": 4, "busy": busy, "queues": {"q": []}, "tasks": tasks, "limits": [limit]}


def backlogs(*nodes, depth=0, **fields):
    vitals = {f"n{number}": each for number, each in enumerate(nodes)}
    return limited_backlogs(read(Deployment, {"queues": [{"name": "q", "depth": depth}], "vitals": vitals, **fields}))


RATE = {"is_task_rate": True, "quotas": [(60, 60)]}
CASES = {
    "each worker has the rate": (backlogs(node(10, **RATE), node(10, **RATE), depth=100), (120, 60)),
    "workers share the rate": (backlogs(*[node(10, **RATE, is_shared=True)] * 2, depth=100), (120, 120)),
    "an idle worker has the rate too": (backlogs(node(20, **RATE), node(**RATE, holds=False)), (20, 10)),
    "slower than the rate allows": (backlogs(node(20, **RATE, pace=0.5)), (20, 40)),
    "other names share the queue": (backlogs(node(10, **RATE), depth=100, samples={"q": {"a": 1, "b": 4}}), (30, 30)),
    "only parked": (backlogs(node(**RATE, holds=False), limited={"q": {"a at its rate": 90, "b": 5}}), (90, 90)),
    "parked in turns": (backlogs(node(10, **RATE), limited={"q": {"a in turns per header t": 80}}), (90, 90)),
    "in the delay queues": (backlogs(node(10, **RATE, parked=80)), (90, 90)),
    "calls wait in the slots": (backlogs(node(started=9, pace=1), depth=91), (100, 100)),
    "a pause comes on top": (backlogs(node(20, **RATE, pace=0.01, pause=500, pause_reason="quota")), (20, 519)),
    "one worker's own pause": (backlogs(node(20, **RATE, pause=500), node(20, **RATE)), (40, 20)),
    "only one worker knows of a shared pause": (
        backlogs(node(20, **RATE, is_shared=True, pause=500), node(20, **RATE, is_shared=True)),
        (40, 539),
    ),
    "nothing has finished": (backlogs(node(20)), (20, None)),
    "it waits for something else": (backlogs(node(20, **RATE, holds=False), depth=100), None),
    "nearly done": (backlogs(node(2, **RATE)), None),
    "a paused queue": (backlogs({**node(20, **RATE), "queues": {}}), None),
    "an older worker": (backlogs({"queues": {"q": []}}, depth=100), None),
}


@pytest.mark.parametrize("case", CASES)
def test_tasks_and_seconds(case):
    found, expected = CASES[case]
    assert [(each.waiting, each.seconds) for each in found] == ([expected] if expected else [])


@pytest.mark.parametrize(
    ("busy", "pace", "is_slowed", "is_lower_bound"),
    [(4, 0.1, True, False), (4, 0.9, False, False), (0, 0.1, False, False), (4, 0.0, False, True)],
)
def test_full_slots_are_named_if_they_keep_tasks_below_their_rate(busy, pace, is_slowed, is_lower_bound):
    [found] = backlogs(node(145, busy, **RATE, pace=pace))
    assert ("All slots are busy" in found.note, found.is_lower_bound) == (is_slowed, is_lower_bound)


@pytest.mark.parametrize(
    ("rate", "host", "expected"),
    [
        ({"pace": 0.25}, {"pace": 0.25}, ("host", 100, 400)),
        ({"pace": 0.25, "parked": 20}, {"pace": 0.25, "holds": False, "started": 1}, ("host", 121, 484)),
        ({"pace": 0.95}, {"pace": 0.95}, ("rate", 100, 100 / 0.95)),
        ({"pace": 0.25}, {"pace": 0.25, "holds": False}, ("rate", 100, 400)),
        ({"pace": 0.25, "pause": 900, "pause_reason": "quota"}, {"pace": 0.25}, ("rate", 100, 999)),
        ({"pace": 1}, {"pace": 1, "pause": 900, "pause_reason": "quota"}, ("host", 100, 900)),
    ],
    ids=["slow host", "parked for the rate", "at the rate", "no call waits", "spent quota", "paused host"],
)
def test_tasks_with_a_rate_and_a_host_are_listed_once_under_the_tighter_limit(rate, host, expected):
    both = node(10, name="rate", **RATE, **rate)
    both["limits"] += node(name="host", **host)["limits"]
    [found] = backlogs(both, limited={"q": {"a at its rate": 90}})
    assert (found.limit, found.waiting, found.seconds) == expected


HOST = {"quotas": [(1, 1)]}
SPENT = {"is_task_rate": True, "quotas": [(10, 1), (20, DAY)], "pause": DAY / 2, "pause_reason": "quota"}
COUNTED = {"samples": {"q": {"a": 40}}, "depth": 40}
BOUNDS = {  # with the time in which the last task can start at the earliest
    "two workers, one of which has had no such task": (
        backlogs(node(92, **HOST), nodes={"n0": ["q"], "n1": ["q"]}),
        45,
    ),
    "a burst": (backlogs(node(92, **HOST, burst=50)), 42),
    "other names may fill the queue": (backlogs(node(11, **HOST), depth=500), 10),
    "all slots are busy": (backlogs(node(11, 4, **RATE), depth=500), 10),
    "another worker has its quota left": (
        backlogs(node(20, **SPENT), node(**{**SPENT, "pause": 0, "holds": False}), **COUNTED),
        DAY + 0.85,
    ),
    "the sample has the whole queue": (backlogs(node(1, **SPENT), **COUNTED), 2.5 * DAY - 0.1),
}


@pytest.mark.parametrize("case", BOUNDS)
def test_at_least_is_a_lower_bound(case):
    [found], seconds = BOUNDS[case]
    assert found.is_lower_bound and found.seconds == pytest.approx(seconds)


def test_an_estimated_count_gives_no_lower_bound():
    [found] = backlogs(node(1, **SPENT), depth=1_000, samples={"q": {"a": 50}})
    assert not found.is_lower_bound and found.seconds == pytest.approx(50.5 * DAY)


def test_a_lower_bound_is_not_raised_by_a_double_count_by_its_age_or_by_rounding():
    [found] = without_outliers([backlogs(node(waiting, **SPENT)) for waiting in (60, 61)])
    assert at_least(found.seconds) == "at least 2 days"
    assert later(found, 10).seconds == found.seconds - 10


def test_a_key_goes_at_its_own_pace_on_all_nodes_and_the_others_are_summed_up():
    wait = {"name": "order of a", "holds": True, "has_keys": True, "pace_of_all_keys": 5}
    nodes = [{**wait, "key": "c=1", "pace": 0.25, "head_age": 30}, {**wait, "pace": 0.25}]
    parked = [{"queue": "q", "limit": "a in order", "waiting": 100, "nodes": nodes}]
    key, rest = backlogs(parked_keys=parked, limited={"q": {"a in order": 400}})
    assert (key.key, key.waiting, key.seconds, key.is_lower_bound) == ("c=1", 100, 200, False)
    assert key.note == "The key's first task has been running for 30 s"
    assert (rest.part, rest.waiting, rest.seconds, rest.is_lower_bound) == ("rest", 300, 30, False)


@pytest.mark.parametrize(("waiting", "seconds"), [(500, 50), (1_001, DAY), (2_501, 2 * DAY + 50)])
def test_a_daily_quota_counts_once_a_backlog_exceeds_it(waiting, seconds):
    assert seconds_at_rates(waiting, {1: 10, DAY: 1_000}) == pytest.approx(seconds)


def runs(first, last, seconds, *, done=True):
    return [PastRun(at, at + seconds, done, ()) for at in range(first, last, seconds)]


@pytest.mark.parametrize(
    ("history", "pace"),
    [
        (runs(990, 1_000, 1), 1.0),
        (runs(0, 100, 1) + runs(996, 1_000, 2), 0.5),
        (runs(0, 900, 1) + runs(900, 1_000, 5), 0.2),
        (runs(0, 1_000, 200), 0.005),
        (runs(990, 1_000, 1, done=False), 0.0),
        (runs(0, 100, 1), 0.0),
    ],
    ids=["a new burst", "after an idle time", "slowed down", "long runs", "only retries", "standing still"],
)
def test_pace(history, pace):
    assert pace_of(history, 1_000) == pytest.approx(pace)
