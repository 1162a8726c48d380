"""Debounce with real workers. ``tests.slow`` has a quiet time of an hour, so it runs only if it is not debounced."""

from __future__ import annotations

import signal
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from redis import Redis

from greenworker.errors import TaskRevokedError
from tests.conftest import new_broker_url
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, Scene
from tests.support.servers.postgres import query
from tests.support.tiers import quick_only

SECTIONS: dict[str, Any] = {
    "broker": {"lease_timeout": "3s"},
    "worker": {"concurrency": 4},
    "limit tests.refresh": {"debounce": "2s per argument product"},
    "limit tests.serial": {"debounce": "2s per header shop", "max_running": "1 per header shop"},
}
CASES = [f"{broker} {app} {where}" for broker in BROKERS for app in ("celery", "app") for where in ("green", "process")]


class Shop(Scene):
    def burst(self, product: str, count: int = 3, task: str = "refresh", **options: Any) -> list[str]:
        return self.send_each(task, [(product, version) for version in range(count)], **options)

    def runs(self, product: str | None, count: int = 0, field: str = "id") -> list[Any]:
        """Wait until ``count`` runs have started, and return a field of each."""

        def found() -> list[Any]:
            return [line[field] for line in self.journal.lines() if line["product"] == product]

        wait_until(lambda: len(found()) >= count, 30, f"{count} runs", lambda: self.workers[-1].output[-3000:])
        return found()

    def assert_superseded(self, ids: list[str]) -> None:
        for task_id in ids:
            assert "superseded by" in str(self.outcome(task_id))


def open_shop(folder: Path, request: pytest.FixtureRequest, broker: str, app: str = "celery") -> Shop:
    url = new_broker_url(broker, folder, request)
    results = url if broker == "redis" else new_broker_url("redis", folder, request)
    return Shop(folder, url, app=f"tests.support.task_modules.debounced_tasks:{app}", results=results, **SECTIONS)


@pytest.fixture(scope="module", params=quick_only(CASES, "redis celery green"))
def shop(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    broker, app, isolation = request.param.split()
    with open_shop(tmp_path_factory.mktemp("debounce"), request, broker, app) as shop:
        shop.start("worker", task={"isolation": isolation, "thread_safe": "yes"})
        yield shop


@pytest.fixture(params=quick_only(BROKERS, "sqlite"))
def new_shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    with open_shop(tmp_path, request, request.param) as shop:
        yield shop


def test_only_latest_call_of_each_key_and_priority_runs(shop: Shop) -> None:
    lamps = shop.burst("lamp", 50)  # more than the worker prefetches
    desks = shop.burst("desk", priority=0)
    other_desks = shop.burst("desk", priority=6)
    shop.send("change", "sent by a task")
    shop.assert_superseded(lamps[:-1])
    assert shop.runs("lamp", 1) == lamps[-1:]
    assert set(shop.runs("desk", 2)) == {desks[-1], other_desks[-1]}
    assert shop.runs("sent by a task", 1, "version") == [2]
    with pytest.raises(TaskRevokedError, match=f"superseded by {lamps[-1]}"):
        shop.client.AsyncResult(lamps[-2]).get(timeout=20)
    assert shop.workers[0].output.count("but other arguments") == 1
    assert "ERROR" not in shop.workers[0].output


def test_burst_during_run_leads_to_one_more_run(shop: Shop) -> None:
    hold = shop.folder / "hold-sofa"
    hold.touch()
    first = shop.send("serial", "sofa", headers={"shop": "a"})
    shop.runs("sofa", 1)
    later = shop.send("serial", "sofa", count=3, headers={"shop": "a"})
    shop.assert_superseded(later[:-1])
    hold.unlink()
    assert shop.runs("sofa", 2) == [*first, later[-1]]


def test_max_wait_ends_burst_and_retries_run(shop: Shop) -> None:
    equal = shop.send("capped", "bed", 1, 2, count=3)
    other = shop.send("capped", "bed", 2)
    assert sorted(shop.runs("bed", 4)) == sorted(3 * equal[-1:] + other)


def test_exempt_calls_neither_wait_nor_supersede(shop: Shop) -> None:
    (waiting,) = shop.send("slow", "rug", -1)
    shop.send("workflows", "rug")
    shop.send("slow", "rug", 8, countdown=0.1)
    shop.send("slow", "rug", 9, retries=1)
    shop.send("slow", "rug", 10, expires=600)
    shop.send("slow", None, count=2)
    assert sorted(shop.runs("rug", 11, "version")) == list(range(11))
    shop.runs(None, 2)
    (successor,) = shop.send("slow", "rug", -1)
    assert str(shop.outcome(waiting)) == f"superseded by {successor}"
    shop.client.control.revoke(successor)
    assert str(shop.outcome(successor)) == "revoked"


@pytest.mark.full
def test_two_workers_run_one_call(new_shop: Shop) -> None:
    workers = new_shop.start("one", "two", log={"level": "INFO", "tasks": "INFO"})
    ids = new_shop.burst("lamp", 400)
    (ran,) = new_shop.runs("lamp", 1)
    new_shop.assert_superseded([each for each in ids if each != ran])
    assert all("superseded" in worker.output for worker in workers)


@pytest.mark.parametrize("signum", quick_only([signal.SIGKILL, signal.SIGTERM], signal.SIGKILL))
def test_last_call_outlives_its_worker(new_shop: Shop, signum: signal.Signals) -> None:
    long_wait: dict[str, Any] = {"limit tests.refresh": {"debounce": "1h per argument product"}}
    (first,) = new_shop.start("one", **long_wait)
    lamps = new_shop.burst("lamp")
    desks = new_shop.burst("desk")
    new_shop.assert_superseded(lamps[:-1] + desks[:-1])
    new_shop.run("plain", "other")
    first.stop(signum)
    (newer,) = new_shop.send("refresh", "desk")
    new_shop.start("two")
    assert new_shop.outcome(lamps[-1]) == "lamp"
    assert new_shop.outcome(newer) == "desk"
    new_shop.assert_superseded(desks[-1:])


@pytest.mark.full
def test_call_runs_if_store_has_lost_it(new_shop: Shop) -> None:
    new_shop.start("worker")
    ids = new_shop.burst("lamp", task="slow")
    new_shop.assert_superseded(ids[:-1])
    if new_shop.url.startswith("sqlite"):
        (path,) = (new_shop.folder / "state").glob("*limits*.db")
        with closing(sqlite3.connect(path)) as database, database:
            database.execute("DELETE FROM bursts")
    elif new_shop.url.startswith("postgresql"):
        query(new_shop.url, "DELETE FROM states")
    else:
        with Redis.from_url(new_shop.results_url) as redis:
            redis.delete(*redis.scan_iter("*burst:*"))
    new_shop.send("slow", "lamp")  # makes the waiting call ask the store again
    assert new_shop.runs("lamp", 1) == ids[-1:]


@pytest.mark.full
def test_parked_calls_are_debounced(new_shop: Shop) -> None:
    new_shop.start("worker", worker={"deferred_limit": 1})
    new_shop.send("slow", "fills the memory")
    ids = new_shop.burst("lamp", 50)
    new_shop.assert_superseded(ids[:-1])
    assert new_shop.runs("lamp", 1) == ids[-1:]


@pytest.mark.full
def test_calls_run_while_store_fails(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    with open_shop(tmp_path, request, "sqlite") as shop:
        shop.start("worker")
        (path,) = (tmp_path / "state").glob("*limits*.db")
        with closing(sqlite3.connect(path)) as database:
            database.execute("DROP TABLE bursts")
        ids = shop.burst("lamp", task="slow")
        assert set(shop.runs("lamp", 3)) == set(ids)
