"""A task continues from its checkpoint after a deploy, a crash, a retry and ``failed retry``."""

from __future__ import annotations

import signal
from typing import Any

import pytest

from greenworker import chord
from greenworker.errors import AppError, EncodeError
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, OpenScene, Scene, port_of
from tests.support.servers.proxy import Proxy
from tests.support.task_modules import checkpoint_tasks
from tests.support.tiers import quick_only
from tests.support.worker import run

APP = "tests.support.task_modules.checkpoint_tasks:app"
WALKERS = ("walk", "child", "early", "async", "thread", "swallow")
ISOLATIONS = ("green", "process")


def with_store(open_scene: OpenScene, kind: str, **sections: Any) -> Scene:
    return open_scene(kind, app=APP, results=True if kind == "sqlite" else "redis", **sections)


def steps_of(scene: Scene, task_id: str) -> list[int]:
    return [line["step"] for line in scene.notes(task_id) if "event" not in line]


def beginnings_of(scene: Scene, task_id: str) -> list[dict[str, Any]]:
    return [line for line in scene.notes(task_id) if line.get("event") == "begin"]


def wait_for_steps(scene: Scene, *ids: str) -> None:
    for task_id in ids:
        scene.wait_notes(len(scene.notes(task_id)) + 3, task_id, timeout=60)


@pytest.mark.parametrize("kind", quick_only(["classic", "quorum", "redis", "sqlite"], "redis"))
def test_deploys_neither_wait_nor_repeat_work(open_scene: OpenScene, kind: str) -> None:
    queue = {"queue imports": {"type": kind}} if kind in {"classic", "quorum"} else {}
    scene = with_store(open_scene, kind, worker={"queues": "celery, imports", "shutdown_timeout": "10m"}, **queue)
    callback = scene.client.signature("tests.callback")
    options = {"queue": "imports", "priority": 6, "link": callback, "link_error": callback}
    parts = [scene.client.signature(f"tests.{name}", task_id=name, **options) for name in WALKERS]
    for deploy in range(2):
        with scene.worker() as worker:
            if deploy == 0:
                result = chord(parts, callback.clone()).delay()
            wait_for_steps(scene, *WALKERS)
            assert worker.stop() == 0
        assert "ERROR" not in worker.output
        wait_until(lambda: scene.waiting("imports") == len(WALKERS))
        assert scene.held() == 0
        assert {scene.client.AsyncResult(name).state for name in WALKERS} == {"PENDING"}
        assert {line.get("event") for line in scene.journal.lines()} == {"begin", None}
    (scene.folder / "finish").touch()
    with scene.worker():
        assert result.get(30) == ["done"] * len(WALKERS)
        wait_until(lambda: len(scene.ids("callback")) == len(WALKERS) + 1)
    for name in WALKERS:
        runs = beginnings_of(scene, name)
        assert steps_of(scene, name) == list(range(runs[-1]["step"]))
        assert [(each["queue"], each["priority"], each["retries"]) for each in runs] == [("imports", 6, 0)] * 3


@pytest.mark.full
@pytest.mark.parametrize("kind", BROKERS)
def test_second_worker_takes_over(open_scene: OpenScene, kind: str) -> None:
    scene = with_store(open_scene, kind)
    (first,) = scene.start("first")
    (task_id,) = scene.send("walk")
    wait_for_steps(scene, task_id)
    scene.start("second")
    assert first.stop() == 0
    wait_for_steps(scene, task_id)
    steps = steps_of(scene, task_id)
    assert steps == list(range(len(steps)))


@pytest.mark.full
@pytest.mark.parametrize("kind", BROKERS)
def test_crash_repeats_one_step_at_most(open_scene: OpenScene, kind: str) -> None:
    scene = with_store(open_scene, kind, broker={"lease_timeout": "5s"})
    (first,) = scene.start("first")
    (task_id,) = scene.send("walk")
    wait_for_steps(scene, task_id)
    first.kill()
    last = steps_of(scene, task_id)[-1]
    scene.start("second")
    wait_for_steps(scene, task_id)
    assert beginnings_of(scene, task_id)[1]["step"] in {last, last + 1}


@pytest.mark.full
@pytest.mark.parametrize("away", ["broker", "results"])
def test_outage_during_shutdown_loses_nothing(open_scene: OpenScene, away: str) -> None:
    scene = with_store(open_scene, "rabbitmq", worker={"shutdown_timeout": "2s"})
    url = scene.url if away == "broker" else scene.results_url
    with Proxy(port_of(url)) as proxy:
        (first,) = scene.start("first", **{away: {"url": url.replace(f":{port_of(url)}", f":{proxy.port}")}})
        (task_id,) = scene.send("walk")
        wait_for_steps(scene, task_id)
        proxy.refuse()
        proxy.cut()
        first.stop(signal.SIGTERM, 60)
    last = steps_of(scene, task_id)[-1]
    scene.start("second")
    wait_for_steps(scene, task_id)
    assert beginnings_of(scene, task_id)[1]["step"] in {last, last + 1}


@pytest.mark.full
@pytest.mark.parametrize(("kind", "isolation"), [(kind, each) for kind in BROKERS for each in ISOLATIONS])
def test_checkpoint_lasts_until_its_task_succeeds(open_scene: OpenScene, kind: str, isolation: str) -> None:
    scene = with_store(open_scene, kind, task={"isolation": isolation})
    scene.start("worker")
    with pytest.raises(OSError, match="stumbled"):
        scene.run("stumble", 3, task_id="import")
    retry = ("failed", "retry", "--all", "-Q", "celery", "-C", "client.ini")
    wait_until(lambda: run(scene.folder, *retry).stdout.startswith("1 failed"), 60)
    wait_until(lambda: scene.client.AsyncResult("import").result == [0, 1, 0], 30)
    scene.call("stumble", 1, task_id="import")
    assert scene.wait_notes(4, "import")[-1]["seen"] == []
    assert scene.run("replaced") == [0]


@pytest.mark.full
@pytest.mark.parametrize("kind", ["redis", "sqlite"])
def test_checkpoint_expires_with_the_result(open_scene: OpenScene, kind: str) -> None:
    scene = with_store(open_scene, kind)
    scene.start("worker", results={"expires": "5s"})
    scene.call("stumble", 3, task_id="import").get(20, propagate=False)
    wait_until(lambda: scene.client.AsyncResult("import").state == "PENDING", 30)
    assert scene.run("stumble", 1, task_id="import") == [0]


@pytest.mark.full
@pytest.mark.parametrize("isolation", ISOLATIONS)
def test_django_transaction_defers_the_checkpoint(open_scene: OpenScene, isolation: str) -> None:
    scene = with_store(open_scene, "sqlite", task={"isolation": isolation})
    with scene.worker(environ={"WITH_DJANGO": "1"}) as worker:
        result = scene.call("transactions")
        scene.wait_notes(1, result)
        assert worker.stop() == 0
    with scene.worker(environ={"WITH_DJANGO": "1"}):
        assert result.get(20) == [None, "committed"]
        with pytest.raises(AppError, match="autocommit is off"):
            scene.run("manual_transaction")


@pytest.mark.full
@pytest.mark.parametrize("results", [False, "rpc"])
def test_error_without_a_result_store(open_scene: OpenScene, results: Any) -> None:
    scene = open_scene("redis", app=APP, results=results)
    with scene.worker() as worker:
        scene.send("stumble", 1)
        worker.wait_for_line("checkpoints need a result store .* use redis://, postgresql:// or sqlite://")


def test_eager_runs_and_direct_calls_need_no_store(open_scene: OpenScene) -> None:
    with checkpoint_tasks.app.lent(open_scene().client.settings):
        assert checkpoint_tasks.stumble.apply((2,)).get() == [0, 1]
        assert checkpoint_tasks.stumble(1) is None


def test_value_must_be_small_json() -> None:
    with pytest.raises(EncodeError, match="its checkpoint cannot be encoded"):
        checkpoint_tasks.stumble.checkpoint(object())
    with pytest.raises(EncodeError, match="at most 65536 bytes"):
        checkpoint_tasks.stumble.checkpoint("x" * 70_000)
