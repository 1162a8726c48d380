"""The result store is down, or the worker is killed: acks wait, consuming pauses, and nothing is lost."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from greenworker.errors import EXIT_PUT_BACK
from greenworker.protocol.results import SUCCESS
from tests.conftest import skip_or_fail
from tests.support.polling import wait_until
from tests.support.projects.sites import site_worker
from tests.support.scene import OpenScene, counted
from tests.support.servers import redis_server
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.servers.redis_server import RedisServer, client

full = pytest.mark.full
PAUSED, GOES_ON = "taking no new tasks", "taking new tasks again"
POOLS = ["gevent", *(pytest.param(pool, marks=full) for pool in ("threads", "eventlet", "solo"))]


@pytest.fixture
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RedisServer]:
    """The result store, whose confirmed writes survive a crash."""
    skip_or_fail(request, redis_server.missing())
    with RedisServer(tmp_path / "redis", append_only=True) as server:
        yield server


def stored_ids(store: RedisServer) -> set[str]:
    connection = client(store.url())
    keys = [key.decode() for key in connection.keys("celery-task-meta-*")]
    documents = connection.mget(keys) if keys else []
    found = zip(keys, documents, strict=True)
    return {key.removeprefix("celery-task-meta-") for key, text in found if f'"{SUCCESS}"'.encode() in text}


def unacked(rabbitmq: RabbitMQ, url: str) -> int:
    vhost = url.rpartition("/")[2]
    counts = f'rabbit_amqqueue:info_all(<<"{vhost}">>, [messages_unacknowledged])'
    return int(rabbitmq.evaluate(f"lists:sum([N || [{{messages_unacknowledged, N}}] <- {counts}])."))


@pytest.mark.parametrize("pool", POOLS)
def test_tasks_finish_and_acks_wait_while_the_store_is_down(
    pool: str, store: RedisServer, rabbitmq: RabbitMQ, open_scene: OpenScene
) -> None:
    scene = open_scene(
        "classic", results=store.url(), worker={"pool": pool, "concurrency": 1 if pool == "solo" else 20}
    )
    count = 2 if pool == "solo" else 40  # the whole prefetch
    with scene.worker() as worker:
        store.kill()
        ids = scene.send("work", count=count)
        wait_until(lambda: len(scene.ids("end")) == count, what="every task ended")
        worker.wait_for_line("not stored yet")
        wait_until(lambda: unacked(rabbitmq, scene.url) == count, what="the broker's count of unacked messages")
        store.start()
        wait_until(lambda: stored_ids(store) == set(ids), what="every result stored")
        wait_until(lambda: unacked(rabbitmq, scene.url) == 0, what="every ack")
        assert scene.waiting() == 0
        assert worker.stop() == 0
        assert "Connection to the broker lost" not in worker.output
    assert counted(scene.ids("begin")) == {}


def test_consuming_pauses_at_the_pending_result_limit_and_resumes(
    store: RedisServer, rabbitmq: RabbitMQ, open_scene: OpenScene
) -> None:
    """Early-acked tasks do not count against the prefetch, so only the limit on pending results can stop them."""
    in_memory, in_file, concurrency, prefetch = 20, 30, 4, 8
    scene = open_scene(
        "classic",
        results=store.url(),
        worker={"concurrency": concurrency},
        broker={"heartbeat": "2s"},
    )
    sections = {"results": {"buffer_limit": in_memory, "spill_bytes": f"{in_file * 4}KiB"}}
    with scene.worker(**sections) as worker:
        store.kill()
        ids = scene.send("early", 0.0, count=400)
        worker.wait_for_line(PAUSED)
        most = in_memory + in_file + 1 + 2 * prefetch + concurrency
        settled = settles(lambda: len(scene.ids("end")))
        assert in_memory + in_file < settled <= most
        assert scene.waiting() == len(ids) - settled, "the rest is where others can take it"
        time_to_miss_heartbeats = time.monotonic() + 5.0
        wait_until(lambda: time.monotonic() > time_to_miss_heartbeats)  # the loop must keep running meanwhile
        assert len(scene.ids("end")) == settled
        store.start()
        worker.wait_for_line(GOES_ON)
        wait_until(lambda: set(scene.ids("end")) == set(ids), 30.0, "every task ended")
        wait_until(lambda: stored_ids(store) == set(ids), what="every result stored")
        assert worker.stop() == 0
        assert "Connection to the broker lost" not in worker.output
    assert counted(scene.ids("begin")) == {}
    left = [file.name for file in scene.folder.glob("state/*") if not file.name.endswith(".state.db")]
    assert left == [], "nothing is left of the spill"


def settles(count: Callable[[], int]) -> int:
    """Return ``count()`` once it has not changed for half a second."""
    seen: list[tuple[float, int]] = []

    def still() -> bool:
        seen.append((time.monotonic(), count()))
        recent = [number for at, number in seen if at > seen[-1][0] - 0.5]
        return seen[-1][0] - seen[0][0] > 0.5 and len(set(recent)) == 1

    wait_until(still, 20.0, "the count to settle")
    return seen[-1][1]


@pytest.mark.full
def test_a_worker_killed_between_store_and_ack_runs_the_task_again(
    store: RedisServer, rabbitmq: RabbitMQ, open_scene: OpenScene
) -> None:
    scene = open_scene("classic", results=store.url(), worker={"concurrency": 10})
    gate = scene.folder / "gate"
    with Proxy(rabbitmq.port) as proxy:
        through = {"url": scene.url.replace(f":{rabbitmq.port}/", f":{proxy.port}/")}
        with scene.worker(broker=through) as first:
            ids = scene.send("held", str(gate), count=10)
            wait_until(lambda: len(scene.ids("begin")) == 10, what="every task running")
            proxy.freeze()  # results get through, acks do not
            gate.touch()
            wait_until(lambda: stored_ids(store) == set(ids), what="every result stored")
            first.kill()
            proxy.cut()  # drops the buffered acks
    with scene.worker("second"):
        wait_until(lambda: len(scene.ids("end")) == 20, what="every task ended again")
        wait_until(lambda: unacked(rabbitmq, scene.url) == 0 and scene.waiting() == 0, what="every ack")
    assert stored_ids(store) == set(ids)


@pytest.mark.full  # the quick tier has test_ack_waits_for_the_stored_result
def test_a_worker_killed_while_results_wait_runs_the_tasks_again(
    store: RedisServer, rabbitmq: RabbitMQ, open_scene: OpenScene
) -> None:
    scene = open_scene("classic", results=store.url(), worker={"concurrency": 20})
    store.kill()
    with scene.worker(results={"buffer_limit": 5}) as first:
        ids = scene.send("work", count=40)
        wait_until(lambda: len(scene.ids("end")) == 40, what="every task ended")
        first.kill()
    store.start()
    assert stored_ids(store) == set()
    with scene.worker("second"):
        wait_until(lambda: stored_ids(store) == set(ids), what="every result stored")
        wait_until(lambda: unacked(rabbitmq, scene.url) == 0 and scene.waiting() == 0, what="every ack")


@pytest.mark.full
def test_shutdown_with_pending_results_is_on_time_and_loses_nothing(
    store: RedisServer, rabbitmq: RabbitMQ, open_scene: OpenScene
) -> None:
    scene = open_scene("classic", results=store.url(), worker={"concurrency": 10, "shutdown_timeout": "1s"})
    with scene.worker() as first:
        store.kill()
        ids = scene.send("work", count=10)
        wait_until(lambda: len(scene.ids("end")) == 10, what="every task ended")
        begun = time.monotonic()
        assert first.stop(timeout=25.0) == EXIT_PUT_BACK
        assert time.monotonic() - begun < 20
        assert "10 result(s) were not stored" in first.output
    store.start()
    with scene.worker("second"):
        wait_until(lambda: stored_ids(store) == set(ids), what="every result stored")
        wait_until(lambda: unacked(rabbitmq, scene.url) == 0 and scene.waiting() == 0, what="every ack")


@pytest.mark.full
@pytest.mark.timeout(120)  # starting and killing brokers and workers is slow on a busy machine
@pytest.mark.parametrize("pool", ["gevent", pytest.param("eventlet", marks=full)])
def test_killed_worker_and_killed_store_lose_no_result(
    pool: str, store: RedisServer, rabbitmq: RabbitMQ, open_scene: OpenScene
) -> None:
    """Both are killed in turn under load. In the end, every task has its result."""
    worker = {"pool": pool, "concurrency": 40}
    # A task that happens to be running at all three kills must not be blamed for them.
    scene = open_scene("classic", results=store.url(), worker=worker, task={"max_crashes": 5})
    ids: list[str] = []
    for turn in range(3):
        with scene.worker(f"worker{turn}") as killed:
            ids += scene.send("work", 0.05, count=300)
            half = len(ids) // 2
            wait_until(lambda half=half: len(set(scene.ids("end"))) >= half, 30.0, "half of the tasks ended")  # type: ignore[misc]
            store.kill()
            settles(lambda: len(scene.ids("end")))
            if turn % 2:
                store.start()
            killed.kill()
        if not turn % 2:
            store.start()
    with scene.worker("last"):
        wait_until(lambda: stored_ids(store) == set(ids), 40.0, "every result stored")
        wait_until(lambda: unacked(rabbitmq, scene.url) == 0 and scene.waiting() == 0, what="every ack")


def test_a_result_that_is_refused_is_acked_as_a_failure(
    store: RedisServer, rabbitmq: RabbitMQ, tmp_path: Path, open_scene: OpenScene
) -> None:
    store.options["proto-max-bulk-len"] = "1mb"
    store.restart()
    scene = open_scene("classic", results=store.url())
    with scene.worker() as worker:
        huge = scene.call("shop.give_many", 2_000_000)
        small = scene.call("shop.give_many", 2)
        assert small.get(timeout=10) == "éé"
        with pytest.raises(Exception, match=r"too large|invalid bulk length"):
            huge.get(timeout=10)
        assert huge.state == "FAILURE"
        assert huge.id in worker.output
        wait_until(lambda: unacked(rabbitmq, scene.url) == 0 and scene.waiting() == 0, what="every ack")


@full
@pytest.mark.parametrize("flags", [[], ["-P", "gevent"]], ids=["children", "green"])
def test_the_reports_of_lost_tasks_leave_the_slots_free(
    flags: list[str], store: RedisServer, open_scene: OpenScene
) -> None:
    scene = open_scene("redis", results=store.url())
    worker = site_worker(scene, "-c", "4", *flags, settings={"result_backend": store.url()})
    with worker:
        lost = [scene.celery.send_task("sites.long_early", ignore_result=False) for _ in range(4)]
        scene.wait_notes(len(lost), *(each.id for each in lost))
        worker.kill()
    store.kill()
    with worker:
        worker.wait_for_line("is lost: it was acked early", count=len(lost))
        scene.wait_notes(1, scene.celery.send_task("sites.mark", ignore_result=True).id, timeout=10.0)
        store.start()
        reader = scene.new_celery()
        wait_until(lambda: {reader.AsyncResult(each.id).state for each in lost} == {"FAILURE"}, 60.0)
