"""An arbiter with thousands of hosts, and a child's gate whose arbiter is gone."""

import gc
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from operator import call

import pytest

from greenworker.base.clock import SystemClock
from greenworker.broker.limits.calls.arbiter import Arbiter
from greenworker.broker.limits.calls.gate import ASK, END
from greenworker.broker.limits.calls.host_rate import HostRate
from greenworker.broker.limits.calls.line import Line
from greenworker.broker.limits.calls.link import ChildLink, child_gate
from greenworker.broker.limits.calls.permits import SharedPermits
from greenworker.broker.limits.calls.rules import HostRules
from greenworker.broker.limits.calls.unread import NO_RUN
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.rate_limits import TokenBucket
from greenworker.broker.limits.store import LimitStoreOptions, PermitClaim
from greenworker.broker.sqlite.limits import SqliteLimits
from greenworker.settings import load_settings
from greenworker.settings.named import HostSettings
from tests.support.polling import wait_until


class DistantStore(SqliteLimits):
    """It is ``seconds`` away, and records the names in each request."""

    def __init__(self, path, seconds=0.01):
        super().__init__(path, LimitStoreOptions(create=True))
        self.requests = []
        self._seconds = seconds

    def acquire(self, claims):
        self._travel(claims)
        return super().acquire(claims)

    def reserve_all(self, claims):
        self._travel(claims)
        return super().reserve_all(claims)

    def _travel(self, claims):
        self.requests.append({claim.name for claim in claims})
        time.sleep(self._seconds)


@pytest.fixture
def rules(tmp_path):
    (tmp_path / "shop.ini").write_text("[host *]\nmax_running = 1\n[host api.test]\nmax_running = 1\n")
    return HostRules(load_settings(config_files=[tmp_path / "shop.ini"], environ={}).hosts)


@contextmanager
def running(service):
    service.start()
    try:
        yield service
    finally:
        service.stop()


def ask(arbiter, number, host, task_name="", wake=lambda: None):
    """Put a call in line without a thread that waits for it."""
    arbiter.gate._ask((ASK, -1 - number, host, task_name, NO_RUN, (), True, False), wake)


def test_busy_hosts_share_their_requests_to_the_store_and_do_not_delay_a_free_one(rules, tmp_path):
    def make_line(limit, call_soon):
        permits = SharedPermits(limit.key, 1, arbiter.requests, time.monotonic, call_soon)
        return Line(1, HostRate(limit.key, 10.0, arbiter.requests, SystemClock(), call_soon), permits)

    store = DistantStore(tmp_path / "limits.db")
    busy = {f"{number}.test" for number in range(2_000)}
    with running(LimitClient(store, 600.0)) as client, running(Arbiter(rules, make_line, call, client)) as arbiter:
        store.acquire([PermitClaim(name, "another worker", 600.0) for name in busy])
        store.requests.clear()
        for number, name in enumerate(busy):
            ask(arbiter, number, f"{name}:443")
        wait_until(lambda: set().union(*store.requests[:]) == busy, 20.0)
        before = len(store.requests)
        turn = arbiter.gate.wait("free.test:443")
        since = store.requests[before:]
        turn.end()
    assert before < 50
    assert max(index for index, names in enumerate(since) if "free.test" in names) < 10


@pytest.mark.full
def test_hosts_that_come_all_at_once_get_their_start_before_their_permit_is_due_back(rules, tmp_path):
    def make_line(limit, call_soon):
        permits = SharedPermits(limit.key, 1, arbiter.requests, time.monotonic, call_soon)
        return Line(1, HostRate(limit.key, 10.0, arbiter.requests, SystemClock(), call_soon), permits)

    store = DistantStore(tmp_path / "limits.db", seconds=0.05)
    started = []
    with running(LimitClient(store, 600.0)) as client, running(Arbiter(rules, make_line, call, client)) as arbiter:
        for number in range(8_000):
            ask(arbiter, number, f"{number}.test:443", wake=lambda: started.append(None))
        wait_until(lambda: len(started) == 8_000, 40.0, "all calls start", lambda: str(len(started)))


def test_the_time_for_a_call_does_not_grow_with_the_hosts_that_wait(rules):
    def make_line(limit, call_soon):
        return Line(1, None if limit.key == "free.test" else TokenBucket(0.001), None)

    def cpu_for_calls():
        began = time.process_time()
        for _ in range(300):
            arbiter.gate.wait("free.test:443").end()
        return time.process_time() - began

    with running(Arbiter(rules, make_line, call, None)) as arbiter:
        alone = cpu_for_calls()
        for number in range(16_000):
            ask(arbiter, number, f"{number // 2}.test:443")
        for number in range(0, 16_000, 2):  # the second call of each host now waits for its rate
            arbiter.gate._send((END, -1 - number))
        cpu_for_calls()  # during these, the arbiter is still working through the 8,000 ends
        assert cpu_for_calls() < 3 * alone + 0.05


def test_the_line_of_an_idle_host_is_freed_without_the_garbage_collector(rules, tmp_path):
    lines = weakref.WeakSet()

    def make_line(limit, call_soon):
        line = Line(1, None, SharedPermits(limit.key, 1, arbiter.requests, time.monotonic, call_soon))
        lines.add(line)
        return line

    client = LimitClient(DistantStore(tmp_path / "limits.db"), 600.0)
    with running(client), running(Arbiter(rules, make_line, call, client)) as arbiter:
        gc.disable()
        try:
            for number in range(20):
                arbiter.gate.wait(f"{number}.test:443").end()
            wait_until(lambda: not lines, 10.0)
        finally:
            gc.enable()


def test_a_call_that_gives_up_while_it_waits_for_a_shared_rate_frees_its_place():
    def make_line(limit, call_soon):
        return Line(limit.max_running, limit.rate and TokenBucket(limit.rate), None)

    sections = {"*": HostSettings(rate_limit="1/h", shared=True), "api.test": HostSettings(max_running=1)}
    with running(Arbiter(HostRules(sections), make_line, call, None)) as arbiter:
        arbiter.gate.wait("other.test:443").end()  # the only start of this hour
        ask(arbiter, 0, "api.test:443", "shop.sync")
        wait_until(lambda: any(each.calls for each in arbiter.backlog.of("shop.sync")))
        arbiter.gate._send((END, -1))
        wait_until(lambda: not any(each.calls for each in arbiter.backlog.of("shop.sync")))
        wait_until(lambda: len(arbiter._lines) == 1, 10.0, "only the line of the rate is left")


def test_the_waiting_calls_of_a_task_name_are_counted_for_sections_without_wildcards(rules):
    fallen = []
    with running(Arbiter(rules, lambda limit, call_soon: Line(1, None, None), call, None)) as arbiter:
        turns = [arbiter.gate.wait("api.test:443"), arbiter.gate.wait("other.test:443")]
        arbiter.backlog.listeners.append(fallen.append)
        for number, host in enumerate(["other.test:443", "api.test:443", "api.test:80", "api.test:443"]):
            ask(arbiter, number, host, "shop.sync")

        def waiting():
            return [(each.limit.pattern, each.calls) for each in arbiter.backlog.of("shop.sync")]

        wait_until(lambda: waiting() == [("api.test", 3)])
        turns[0].end()
        wait_until(lambda: fallen == ["shop.sync"])
        assert waiting() == [("api.test", 2)]


def test_the_calls_of_a_child_fail_once_its_worker_is_gone(rules):
    link = ChildLink()
    gate = child_gate(rules, link.theirs.detach())
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(gate.wait, "api.test:443")
        wait_until(lambda: list(link.receive()))
        link.close()
        assert isinstance(waiting.exception(10.0), ConnectionAbortedError)
    with pytest.raises(ConnectionAbortedError, match=r"api\.test:443 was not made"):
        gate.wait("api.test:443")
