"""Killed, frozen or blocked workers on Redis, and Redis outages: nothing is lost, and few tasks run twice."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from greenworker.broker.delivery import QueueSpec
from tests.support.broker.redis_scenes import Keys, consuming
from tests.support.polling import wait_until
from tests.support.scene import Scene, counted
from tests.support.servers.redis_server import RedisServer

CONCURRENCY = 20
full = pytest.mark.full


def make_scene(folder: Path, url: str, *, lease_timeout: float = 2.0, **worker: object) -> Scene:
    return Scene(
        folder,
        url,
        worker={"concurrency": CONCURRENCY, **worker},
        broker={"lease_timeout": f"{lease_timeout}s", "reconnect_delay_max": "1s"},
    )


@contextmanager
def again_and_again(call: Callable[[], object], interval: float) -> Iterator[list[float]]:
    """Call a function every ``interval`` seconds during the block. Yield the list of call times."""
    over = threading.Event()
    called: list[float] = []

    def loop() -> None:
        while not over.wait(interval):
            called.append(time.monotonic())
            call()

    thread = threading.Thread(target=loop)
    thread.start()
    try:
        yield called
    finally:
        over.set()
        thread.join(10.0)


def all_ended(scene: Scene, ids: list[str], timeout: float = 40.0) -> None:
    wait_until(lambda: set(scene.ids("end")) == set(ids), timeout, "every task ended")


def nothing_left(scene: Scene) -> None:
    keys = Keys(scene.url)
    wait_until(lambda: keys.unacked == 0 and scene.waiting() == 0, what="nothing is left on the broker")


@pytest.mark.full
def test_a_task_waiting_for_its_eta_keeps_its_lease(tmp_path: Path, redis_url: str) -> None:
    scene = make_scene(tmp_path, redis_url, lease_timeout=1.0)
    with scene.worker("one"), scene.worker("two"):
        ids = scene.send("work", count=10, countdown=3)
        wait_until(lambda: Keys(redis_url).unacked == 10)
        all_ended(scene, ids)
        nothing_left(scene)
    assert counted(scene.ids("begin")) == {}
    scene.close()


@pytest.mark.full
def test_frozen_worker_loses_its_lease_and_notices(tmp_path: Path, redis_url: str) -> None:
    scene = make_scene(tmp_path, redis_url, concurrency=2)
    with scene.worker("one") as one:
        ids = scene.send("work", 0.5, count=12)
        wait_until(lambda: len(scene.ids("begin")) >= 2)
        one.send(signal.SIGSTOP)
        with scene.worker("two"):
            all_ended(scene, ids)
            one.send(signal.SIGCONT)
            one.wait_for_line("session in Redis has expired")
            more = scene.send("work", 0.1, count=8)
            all_ended(scene, ids + more)
            nothing_left(scene)
        assert one.stop() == 0
    assert set(counted(scene.ids("begin"))) <= set(ids)
    # The tasks running at the freeze, and those that freed slots started before the loop checked its lease.
    assert len(counted(scene.ids("begin"))) <= 4
    scene.close()


@pytest.mark.full  # the test above covers a takeover, too
def test_frozen_workers_messages_are_taken_over(tmp_path: Path, redis_url: str) -> None:
    """Not so if a task only blocks the loop: a native thread keeps the lease (see the guardian's tests)."""
    scene = make_scene(tmp_path, redis_url, concurrency=4)
    with scene.worker() as worker:
        ids = scene.send("work", 60.0, count=21)
        wait_until(lambda: len(scene.ids("begin")) == 4)
        worker.send(signal.SIGSTOP)
        with consuming(redis_url, [QueueSpec("celery")]) as heir:
            assert {delivery.envelope.headers["id"] for delivery in heir.take(21)} == set(ids)
            heir.ack_all()
        worker.kill()
    scene.close()


@pytest.mark.full
@pytest.mark.parametrize("pool", ["gevent", pytest.param("eventlet", marks=full), pytest.param("threads", marks=full)])
def test_redis_crash_causes_no_loss_or_duplicates(pool: str, tmp_path: Path) -> None:
    """With persistence the session survives, and tasks that finish meanwhile are acked when Redis is back."""
    with RedisServer(tmp_path / "redis", append_only=True) as server:
        scene = make_scene(tmp_path, server.url(), lease_timeout=20.0, pool=pool)
        with scene.worker() as worker:
            ids = scene.send("work", 0.05, count=700)
            for restart in range(1, 4):
                wait_until(lambda restart=restart: len(scene.ids("end")) >= restart * 200, 30.0)  # type: ignore[misc]
                server.kill()
                wait_until(lambda restart=restart: worker.output.count("Lost the connection to redis") == restart)  # type: ignore[misc]
                server.start()
            all_ended(scene, ids)
            nothing_left(scene)
            assert (
                worker.output.count("Lost the connection to redis") == worker.output.count("Reconnected to redis") == 3
            )
            assert worker.stop() == 0
        assert counted(scene.ids("begin")) == {}
        scene.close()


def test_worker_recovers_after_redis_loses_its_data(tmp_path: Path) -> None:
    with RedisServer(tmp_path / "redis") as server:
        scene = make_scene(tmp_path, server.url(), lease_timeout=20.0)
        with scene.worker() as worker:
            scene.send("work", 1.0, count=5)
            wait_until(lambda: len(scene.ids("begin")) == 5)
            server.kill()
            server.start()
            worker.wait_for_line("session in Redis has expired")
            ids = scene.send("work", count=20)
            wait_until(lambda: set(ids) <= set(scene.ids("end")), 20.0)
            nothing_left(scene)
            assert worker.stop() == 0
        scene.close()


@full
def test_redis_is_down_at_startup_and_for_longer_than_a_lease(tmp_path: Path) -> None:
    server = RedisServer(tmp_path / "redis", append_only=True)
    server.start()
    scene = make_scene(tmp_path, server.url(), lease_timeout=1.0)
    ids = scene.send("work", 0.1, count=300)
    server.kill()
    worker = scene.worker()
    worker.launch()
    worker.wait_for_line("Cannot connect to broker redis://")
    server.start()
    wait_until(lambda: len(scene.ids("end")) >= 50, 20.0)
    server.kill()
    worker.wait_for_line("no connection to Redis for")
    server.start()
    all_ended(scene, ids)
    nothing_left(scene)
    assert worker.stop() == 0
    server.stop()
    scene.close()


@pytest.mark.full  # the quick tier has the promise cut_connection
@pytest.mark.parametrize("pool", ["gevent", pytest.param("eventlet", marks=full), pytest.param("solo", marks=full)])
def test_disconnects_cause_no_loss_or_duplicates(pool: str, tmp_path: Path, redis_url: str) -> None:
    """Repeated disconnects leave the outcome of fetches, acks and retries unknown."""
    with make_scene(tmp_path, redis_url, lease_timeout=20.0, pool=pool) as scene:
        proxy = scene.proxy()
        with scene.worker(broker={"url": scene.through(proxy)}) as worker:
            ids = scene.send("work", 0.005, count=500)
            with again_and_again(proxy.cut, 0.2) as cuts:
                # On a busy machine, reconnecting takes most of the interval, so one slot ends few tasks per cut.
                wait_until(lambda: len(set(scene.ids("end"))) >= 450 or len(cuts) >= 100, 40.0, "enough cuts")
            all_ended(scene, ids)
            nothing_left(scene)
            assert worker.stop() == 0
        assert counted(scene.ids("begin")) == {}
        print(f"{pool}: {len(cuts)} cuts")


@pytest.mark.full
def test_disconnects_do_not_duplicate_retries_or_dead_letters(tmp_path: Path, redis_url: str) -> None:
    with make_scene(tmp_path, redis_url, lease_timeout=20.0) as scene:
        proxy = scene.proxy()
        with scene.worker(broker={"url": scene.through(proxy)}) as worker:
            with again_and_again(proxy.cut, 0.3):
                flaky: list[str] = []
                for _ in range(10):
                    flaky += scene.send("flaky", 2, count=10)
                    scene.send("rejects", count=10)
                wait_until(lambda: scene.waiting("celery.dead") == 100, 40.0, "all dead letters")
                scene.wait_notes(300, *flaky, timeout=40.0)
            wait_until(lambda: Keys(redis_url).unacked == 0 and scene.waiting() == 0, 20.0)
            assert worker.stop() == 0
        tries = [(line["id"], line["retries"]) for line in scene.notes(*flaky)]
        assert len(tries) == len(set(tries)) == 300
        assert scene.waiting("celery.dead") == 100


@pytest.mark.full
def test_shutdown_requeues_unstarted_tasks_in_order(tmp_path: Path, redis_url: str) -> None:
    scene = make_scene(tmp_path, redis_url, concurrency=2, prefetch_multiplier=10, shutdown_timeout="300ms")
    with scene.worker() as worker:
        ids = scene.send("work", 60.0, count=30)
        wait_until(lambda: len(scene.ids("begin")) == 2)
        assert worker.stop() == 75
    assert scene.waiting() == 30
    with consuming(redis_url, [QueueSpec("celery")]) as heir:
        assert [delivery.envelope.headers["id"] for delivery in heir.take(30)] == ids
        heir.ack_all()
    scene.close()
