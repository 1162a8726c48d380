"""Lists of rates and rates with weights, against a strict service, in simulated time."""

import heapq
import itertools
import random
from types import SimpleNamespace

import pytest

from greenworker.broker.limits.notation import parse_rates
from greenworker.broker.limits.quota_rates import LocalQuotas, SharedQuotas

STORE_AHEAD = 1_700_000_000.0  # seconds by which the store's clock differs from the workers'


class Cluster:
    """Workers with endless backlogs. ``starts`` has the time, the worker's number and the weights of each start."""

    def __init__(self, rate, seed=0, *, stalls=0.0):
        self.quotas = parse_rates(rate)
        self.random = random.Random(seed)
        self.now = 0.0
        self.starts = []
        self.stopped = set()
        self._stalls = stalls
        self._texts = {}
        self._events = []
        self._numbers = itertools.count()

    def monotonic(self):
        return self.now

    def read_clock(self):
        store_time = self.now + STORE_AHEAD
        if self.random.random() < self._stalls:  # a busy worker reads the answer late
            self.now += self.random.uniform(0.0, 0.3)
        return store_time

    def swap_bursts(self, swaps):
        for swap in swaps:
            if self._texts.get(swap.name, "") == swap.old:
                self._texts[swap.name] = swap.new
        return [self._texts[swap.name] for swap in swaps]

    def later(self, delay, job):
        heapq.heappush(self._events, (self.now + delay, next(self._numbers), job))

    def shared(self):
        def soon(job):
            self.later(self.random.uniform(0.0, 0.004), job)

        calls = SimpleNamespace(store=self, call=soon)
        return SharedQuotas("name", self.quotas, calls=calls, clock=self, call_soon=soon, on_granted=lambda: None)

    def work(self, number, rate, tokens):
        def weights():
            weight = tokens()
            return tuple(min(weight, quota.count) if quota.weight else 1.0 for quota in self.quotas)

        line = [weights() for _ in range(20)]

        def step():
            if number in self.stopped:
                return
            while (delay := rate.delay_for(self.now, line[0], line[1:], len(line))) <= 0:
                rate.take_for(line[0], self.now, 0.0)
                self.starts.append((self.now, number, line.pop(0)))
                line.append(weights())
            stall = self.random.uniform(0.0, 0.8) if self.random.random() < self._stalls else 0.0
            self.later(min(delay, 0.05) + 0.001 + stall, step)

        self.later(0.0, step)

    def run(self, seconds):
        end = self.now + seconds
        while self._events and self._events[0][0] < end:
            due, _, job = heapq.heappop(self._events)
            self.now = max(self.now, due)
            job()
        self.now = max(self.now, end)

    def varied(self):
        return round(20 * 100 ** self.random.random())

    def assert_within_quotas(self):
        for index, quota in enumerate(self.quotas):
            total = first = 0
            for at, _, weights in self.starts:
                total += weights[index]
                while self.starts[first][0] < at - quota.period:
                    total -= self.starts[first][2][index]
                    first += 1
                assert total <= quota.count, (quota, at)

    def use(self, index, since=0.0):
        used = sum(weights[index] for at, _, weights in self.starts if at >= since)
        return used / (self.quotas[index].per_second * (self.now - since))


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize(("rate", "binding"), [("500/m, 60000/m of header n", 1), ("100/m, 600000/m of header n", 0)])
@pytest.mark.parametrize("workers", [0, 3])
def test_no_window_exceeds_a_quota_and_the_binding_one_is_used(rate, binding, workers, seed):
    cluster = Cluster(rate, seed, stalls=0.01)
    if not workers:
        cluster.work(0, LocalQuotas(cluster.quotas), cluster.varied)
    for number in range(workers):
        cluster.work(number, cluster.shared(), cluster.varied)
    cluster.run(100)
    cluster.stopped.add(1)
    cluster.run(140)
    cluster.assert_within_quotas()
    assert cluster.use(binding) > 0.92


def test_every_worker_knows_for_how_long_a_quota_is_used_up():
    cluster = Cluster("10/s, 20/d")
    rates = [cluster.shared() for _ in range(3)]
    for number, rate in enumerate(rates):
        cluster.work(number, rate, lambda: 1)
    cluster.run(20)
    assert [rate.used_up_for(cluster.now) / 3_600 for rate in rates] == pytest.approx([24] * 3, abs=1)


def test_late_starts_count_from_when_they_happen():
    cluster = Cluster("10/s, 1000/m", stalls=0.1)
    for number in range(3):
        cluster.work(number, cluster.shared(), lambda: 1)
    cluster.run(60)
    cluster.assert_within_quotas()


@pytest.mark.parametrize("heavy", [900, 1e30])
def test_heavy_tasks_of_one_worker_and_light_ones_of_another_both_go_on(heavy):
    cluster = Cluster("1000/10s of header n")
    cluster.work(0, cluster.shared(), lambda: 10)
    cluster.run(15)
    cluster.work(1, cluster.shared(), lambda: heavy)
    cluster.run(200)
    cluster.assert_within_quotas()
    late = [number for at, number, _ in cluster.starts if at > 60]
    assert late.count(1) >= 3
    assert late.count(0) >= 3


@pytest.mark.parametrize("is_shared", [False, True])
def test_only_the_shortest_period_spreads_the_starts(is_shared):
    cluster = Cluster("10/s, 50/d")
    cluster.work(0, cluster.shared() if is_shared else LocalQuotas(cluster.quotas), lambda: 1)
    cluster.run(60)
    assert len(cluster.starts) == 50
    assert 4.8 < cluster.starts[-1][0] < 5.6


def test_light_task_of_another_name_does_not_pass_a_heavy_one_that_waits():
    rate = LocalQuotas(parse_rates("100/m of header n"))
    rate.take_for((5.0,), 0.0, 0.0)
    assert rate.delay_for(30.0, (100.0,), (), 1) > 30
    assert rate.delay_for(30.0, (1.0,), (), 1) > 0
    assert rate.delay_for(31.0, (1.0,), (), 1) <= 0, "the heavy one is no longer offered"


def test_workers_that_divide_quotas_each_get_their_part():
    cluster = Cluster("100/s, 40/h")
    for number in range(4):
        cluster.work(number, LocalQuotas(cluster.quotas, lambda: 4), lambda: 1)
    cluster.run(10)
    assert len(cluster.starts) == 40


@pytest.mark.parametrize("rate", ["60,000/m", "1,500/m", "500/m, 60,000/m of argument tokens"])
def test_a_comma_between_thousands_is_refused(rate):
    with pytest.raises(ValueError, match='write "60000/m"'):
        parse_rates(rate)
