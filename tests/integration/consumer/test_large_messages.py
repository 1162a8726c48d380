"""A worker prefetches only as many large messages as fit in memory, and runs them all. Small ones are unaffected."""

from __future__ import annotations

import pytest
import redis

from tests.support.greenproc import run_patched
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import BROKERS, OpenScene, Scene

SIZE = 200_000
FIT = 5  # messages per megabyte


def most_at_once(scene: Scene, ids: list[str]) -> int:
    """Return the peak number of these tasks that ran at once."""
    most = running = 0
    for line in scene.journal.lines():
        if line.get("id") in ids:
            running += {"begin": 1, "end": -1}[line["event"]]
            most = max(most, running)
    return most


@pytest.mark.quick_cases("rabbitmq")
@pytest.mark.parametrize(
    ("broker", "pool"),
    [
        ("rabbitmq", "gevent"),
        pytest.param("redis", "gevent", marks=pytest.mark.full),
        ("sqlite", "threads"),
        pytest.param("quorum", "gevent", marks=pytest.mark.full),
        pytest.param("rabbitmq", "eventlet", marks=pytest.mark.full),
        pytest.param("redis", "eventlet", marks=pytest.mark.full),
        pytest.param("redis", "solo", marks=pytest.mark.full),
    ],
)
def test_prefetch_bytes_limits_sudden_burst_of_large_messages(open_scene: OpenScene, broker: str, pool: str) -> None:
    scene = open_scene(broker, worker={"pool": pool, "concurrency": 40, "prefetch_bytes": "1MiB"})
    small = scene.send("carries", "", 0.02, count=120)
    large = scene.send("carries", "x" * SIZE, 0.1, count=25)
    with scene.worker():
        scene.wait_notes(2 * 145, *small, *large, timeout=40)
        assert sorted(scene.ids("end")) == sorted([*small, *large]), "lost, or run twice"
        # RabbitMQ limits the message count, which is adjusted only once it is twice too high.
        assert most_at_once(scene, large) <= (2 * FIT if broker in ("rabbitmq", "quorum") else FIT + 1)
        assert scene.waiting() == 0
        if pool != "solo":
            assert most_at_once(scene, large) > 1
            assert most_at_once(scene, small) > 2 * FIT


@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
def test_a_worker_with_350_megabytes_runs_300_tasks_of_one_megabyte(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker, app="small:app")
    (scene.folder / "small.py").write_text(load_program("large_messages/small"))
    ids = [task_id for _ in range(30) for task_id in scene.send("small.takes", "x" * 1_000_000, count=10)]
    with scene.worker() as worker:
        scene.wait_notes(300, *ids, timeout=50)
        assert sorted(scene.ids("end")) == sorted(ids)
        assert worker.stop() == 0


def test_lowest_memory_limit_applies() -> None:
    """The default depends on the memory left to the process under its tightest limit."""
    said = run_patched("threads", load_program("large_messages/memory_limit"))
    assert said.endswith("True\n")


@pytest.mark.full
def test_a_celery_project_does_not_decompress_a_refused_message(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis", app="project", worker={"max_body_bytes": "4MiB"})
    (scene.folder / "project.py").write_text(load_program("large_messages/rejecting"))
    with scene.worker() as worker:
        before = worker.peak_rss_bytes
        scene.celery.send_task("unknown", ["small"], compression="gzip")
        worker.wait_for_line(r"unknown \['small'\] application/x-gzip")
        scene.celery.send_task("unknown", ["x" * 100_000_000], compression="gzip")
        worker.wait_for_line("rejected application/x-gzip")
        assert worker.peak_rss_bytes - before < 50_000_000


@pytest.mark.timeout(300)
@pytest.mark.full
@pytest.mark.parametrize(("broker", "heartbeat"), [("redis", "30s"), ("redis", "1s"), ("sqlite", "30s")])
def test_a_message_of_140_megabytes_is_refused(open_scene: OpenScene, broker: str, heartbeat: str) -> None:
    """With the short heartbeat, Redis takes longer to hand it over than the worker waits, as on a crowded machine."""
    scene = open_scene(broker, results=True, worker={"max_body_bytes": "200MiB"})  # for the client

    def is_dead_lettered() -> bool:
        try:
            return scene.waiting("celery.dead") == 1
        except redis.TimeoutError:  # Redis is blocked while it moves the message
            return False

    with scene.worker(worker={"max_body_bytes": "128MiB"}, broker={"heartbeat": heartbeat}) as worker:
        sent = scene.call("carries", "x" * 140_000_000, 0)
        wait_until(lambda: is_dead_lettered() or not worker.alive, 120.0)
        if "C code held the GIL" in worker.output:
            assert heartbeat == "1s", "encoding 140 MB in one C call takes about a second, not thirty"
            scene.start("replacement", worker={"max_body_bytes": "128MiB"})
        wait_until(is_dead_lettered, 60.0)
        assert "max_body_bytes" in str(scene.outcome(sent.id))
        assert scene.run("add", 1, 2) == 3
