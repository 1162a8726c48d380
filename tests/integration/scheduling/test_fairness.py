"""Customers take turns in an unchanged Celery project. The tests count starts, and not seconds."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from greenworker.app.services import limit_store
from greenworker.broker.limits.store import SideQueue, all_side_queues
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, port_of
from tests.support.scheduling.limits import peak_concurrency
from tests.support.scheduling.side_queues import TASK, LimitedScene
from tests.support.servers.proxy import Proxy
from tests.support.task_modules.service_tasks import down_file

FAIR = {"fair": "per argument account"}
CAPPED = {"max_running": "2 per argument account"}
FOUR_SLOTS = {"worker": {"concurrency": 4}}
ROOMY = {"arguments": ["--thread-safe", "-c", "1000"]}
SIBLING, UNLIMITED = "tests.rate.other", "tests.free.plain"
full = pytest.mark.full


class FairScene(LimitedScene):
    def starts(self) -> list[str]:
        return [line["account"] for line in self.journal.lines() if line["begins"]]

    def ended(self) -> list[str]:
        return [line["id"] for line in self.journal.lines() if not line["begins"]]

    def wait_sorted(self) -> None:
        wait_until(lambda: self.report().delayed and not self.waiting(), 40.0, "the backlog is sorted", self.state)

    def starts_before(self, task: str, account: str) -> int:
        """Send a task, and return how many others start before it."""
        self.send(task, account)
        sent_after = len(self.starts())
        wait_until(lambda: account in self.starts(), 30.0, f"{account} has started", self.state)
        return self.starts().index(account) - sent_after

    def side_queues(self) -> list[SideQueue]:
        with closing(limit_store(self.client.settings)) as store:
            return all_side_queues(store)


@pytest.fixture
def scene(broker: str, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[FairScene]:
    with FairScene(tmp_path, request, broker) as scene:
        yield scene


@pytest.mark.environment("options")
@pytest.mark.quick_cases("total-cap")
@pytest.mark.parametrize(
    ("broker", "limit", "options"),
    [
        pytest.param("redis", FAIR, FOUR_SLOTS, id="redis"),
        pytest.param("rabbitmq", FAIR, FOUR_SLOTS, id="rabbitmq", marks=full),
        pytest.param("quorum", FAIR, FOUR_SLOTS, id="quorum", marks=full),
        pytest.param("sqlite", FAIR, FOUR_SLOTS, id="sqlite", marks=full),
        pytest.param("rabbitmq", CAPPED, FOUR_SLOTS, id="capped-rabbitmq"),
        pytest.param("redis", CAPPED, FOUR_SLOTS, id="capped-redis", marks=full),
        pytest.param("sqlite", CAPPED, FOUR_SLOTS, id="capped-sqlite", marks=full),
        pytest.param("redis", CAPPED | {"rate_limit": "10/s", "shared": "yes"}, ROOMY, id="capped-rate", marks=full),
        pytest.param("rabbitmq", FAIR | {"rate_limit": "10/s"}, ROOMY, id="rate", marks=full),
        pytest.param("redis", FAIR | {"rate_limit": "5/s per argument account"}, FOUR_SLOTS, id="key-rate", marks=full),
        pytest.param("sqlite", FAIR | {"max_running": "4", "shared": "yes"}, ROOMY, id="total-cap"),
        pytest.param("redis", FAIR | {"pause_after": "5 failures in 1m"}, FOUR_SLOTS, id="breaker", marks=full),
        pytest.param("redis", FAIR, {"worker": {"concurrency": 4, "pool": "threads"}}, id="threads", marks=full),
        pytest.param("redis", FAIR, {"arguments": ["--isolation", "process", "-c", "2"]}, id="children", marks=full),
        pytest.param("rabbitmq", FAIR, {"worker": {"concurrency": 4, "prefetch_multiplier": 1}}, id="one", marks=full),
    ],
)
def test_nobody_waits_behind_large_customers(scene: FairScene, limit: dict[str, str], options: dict) -> None:
    for account in "abcd":
        scene.send(TASK, account, 0.3, count=400)
    scene.start_with(limit, **options)
    scene.wait_sorted()
    wait_until(lambda: scene.report().delayed + scene.finished() > 1_500, 30.0, "all have moved", scene.state)
    sorted_after = len(scene.starts())
    assert scene.starts_before(TASK, "small") <= 16
    assert scene.starts_before(SIBLING, "sibling") <= 16
    assert scene.starts_before(UNLIMITED, "unlimited") <= 40
    wait_until(lambda: len(scene.starts()) >= sorted_after + 30, 30.0, "more have started", scene.state)
    shares = Counter(scene.starts()[sorted_after:])
    assert min(shares[account] for account in "abcd") >= 3, shares
    if "max_running" in limit:
        lines = [line for line in scene.journal.lines() if line["account"] == "a"]
        assert peak_concurrency(lines) <= int(limit["max_running"][0])


@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
def test_lone_customer_uses_all_slots_and_keeps_its_order(scene: FairScene) -> None:
    ids = scene.send(TASK, "alone", 0.05, count=300)
    scene.start_with(FAIR, task={"isolation": "green"}, **FOUR_SLOTS)  # children may write their notes in any order
    scene.wait_finished(300)
    assert len(scene.side_queues()) == 1
    lines = scene.journal.lines()
    assert [line["id"] for line in lines if line["begins"]] == ids
    assert peak_concurrency([line for line in lines if line["id"] in ids[200:]]) == 4


@pytest.mark.full
@pytest.mark.parametrize("broker", ["redis"])
def test_nothing_is_parked_without_a_backlog_or_for_small_customers(scene: FairScene) -> None:
    scene.start_with(FAIR, worker={"concurrency": 20}, task={"isolation": "green"})
    scene.send(TASK, "alone", 1.0, count=20)
    scene.wait_finished(20)
    scene.send_each(TASK, [(str(number // 2), 0.05) for number in range(800)])
    scene.wait_finished(820)
    assert scene.side_queues() == []


@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
def test_kill_while_sorting_loses_nothing(scene: FairScene) -> None:
    ids = scene.send_each(TASK, [(str(number % 3), 0.2) for number in range(1_500)])
    options = {"app": "tests.support.task_modules.service_tasks:app", "broker": {"lease_timeout": "3s"}}  # it acks late
    worker = scene.start_with(FAIR, **FOUR_SLOTS, **options)
    wait_until(lambda: scene.report().delayed, 30.0, "some are parked", scene.state)
    worker.kill()
    scene.start_with(FAIR, **options)
    wait_until(lambda: set(scene.ended()) == set(ids), 60.0, "all have run", scene.state)


@full
@pytest.mark.parametrize("broker", BROKERS)
@pytest.mark.parametrize("unparks", [True, False])
def test_parked_tasks_return_without_the_setting(scene: FairScene, unparks: bool) -> None:
    ids = scene.send(TASK, "large", 0.5, count=300)
    worker = scene.start_with(FAIR, **FOUR_SLOTS)
    scene.wait_sorted()
    worker.stop()
    if unparks:
        scene.command("unpark")
        assert scene.waiting() == 300 - scene.finished()
    scene.start_with({}, **ROOMY)
    scene.wait_finished(300)
    assert set(scene.ended()) == set(ids)


@full
@pytest.mark.parametrize("broker", ["redis"])
@pytest.mark.parametrize("limit", [FAIR, FAIR | {"max_running": "3", "running_scope": "cluster"}])
def test_second_worker_shares_the_parked_backlog(scene: FairScene, limit: dict[str, str]) -> None:
    scene.send(TASK, "large", 0.3, count=1_000)
    scene.start_with(limit, **FOUR_SLOTS)
    scene.wait_sorted()
    second = scene.start_with(limit, log={"level": "INFO", "tasks": "INFO"}, **FOUR_SLOTS)
    second.wait_for_line("succeeded", 30.0)
    for number in range(4):
        assert scene.starts_before(TASK, f"small{number}") <= 60


@full
@pytest.mark.parametrize("broker", ["redis"])
def test_urgent_task_passes_the_parked_ones_of_its_customer(scene: FairScene) -> None:
    scene.send(TASK, "large", 0.3, count=1_000, priority=9)
    scene.start_with(FAIR, **FOUR_SLOTS)
    scene.wait_sorted()
    urgent = scene.send(TASK, "large", 0.3, count=40, priority=0)
    sent_after = len(scene.starts())
    wait_until(lambda: set(urgent) <= set(scene.ended()), 30.0, "the urgent ones have run", scene.state)
    assert max(map(scene.ended().index, urgent)) - sent_after <= 60


@full
@pytest.mark.timeout(200)
@pytest.mark.parametrize("broker", ["rabbitmq"])
def test_idle_side_queue_is_deleted(scene: FairScene) -> None:
    scene.send(TASK, "large", 0.1, count=150)
    scene.start_with(FAIR, broker={"lease_timeout": "5s"}, **FOUR_SLOTS)
    scene.wait_finished(150)
    assert scene.side_queues()
    wait_until(lambda: not scene.side_queues(), 120.0, "it is deleted", scene.state)
    scene.send(TASK, "large", 0.1, count=150)
    scene.wait_finished(300)


@full
@pytest.mark.parametrize("broker", BROKERS)
def test_small_customer_passes_with_a_high_concurrency(scene: FairScene) -> None:
    scene.send(TASK, "large", 2.0, count=5_000)
    scene.start_with(FAIR, **ROOMY)
    assert scene.starts_before(TASK, "small") < 2_500
    wait_until(lambda: peak_concurrency(scene.journal.lines()) > 30, 60.0, "many run at once", scene.state)


@full
@pytest.mark.parametrize("broker", ["redis"])
@pytest.mark.parametrize("key", ["", " per argument account"])
def test_backlog_outlasts_retries_and_an_open_breaker(scene: FairScene, key: str) -> None:
    down = down_file(scene.journal.path, "a")
    down.touch()
    ids = scene.send_each(TASK, [(account, 0.1) for account in "ab" * 150])
    retries = {f"task {TASK}": {"autoretry_for": "OSError", "max_retries": 50, "default_retry_delay": "1s"}}
    limit = FAIR | {"pause_after": f"20 failures in 1m{key}", "max_pause": "2s"}
    scene.start_with(limit, **retries, **FOUR_SLOTS).wait_for_line("(?i)breaker", 30.0)
    down.unlink()

    def succeeded() -> list[str]:
        return sorted(line["id"] for line in scene.journal.lines() if not (line["begins"] or line["error"]))

    wait_until(lambda: succeeded() == sorted(ids), 80.0, "each has succeeded once", scene.state)


@full
@pytest.mark.parametrize("broker", ["rabbitmq"])
def test_backlog_outlasts_a_lost_connection_and_limit_store(scene: FairScene) -> None:
    ids = scene.send(TASK, "large", 0.1, count=1_500, ignore_result=True)
    proxy = scene.proxy()
    port = port_of(scene.results_url)
    with Proxy(port) as store:
        results = {"url": scene.results_url.replace(f":{port}/", f":{store.port}/")}
        scene.start_with(FAIR, broker={"url": scene.through(proxy)}, results=results, worker={"concurrency": 10})
        wait_until(lambda: scene.report().delayed, 30.0, "some are parked", scene.state)
        store.refuse()
        store.cut()
        proxy.cut()
        wait_until(lambda: set(scene.ended()) == set(ids), 80.0, "all have run", scene.state)


@full
@pytest.mark.parametrize("broker", ["redis"])
def test_expired_backlog_does_not_hold_up_its_customer(scene: FairScene) -> None:
    scene.start_with(FAIR, **FOUR_SLOTS)
    scene.send(TASK, "large", 1.0, count=2_000, expires=8)
    scene.wait_sorted()
    scene.wait_notes(2, *scene.send(TASK, "large"), timeout=60.0)
