"""A worker of the previous release hands over to this version, with every kind of waiting task on the broker."""

from __future__ import annotations

import itertools
import json
import os
import time
from collections import Counter

import pytest

import greenworker
from greenworker.app.remote.survey import survey
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.repository.released import RELEASES, released
from tests.support.scene import BROKERS, OpenScene, Scene
from tests.support.worker import REPOSITORY, run

DELAY = 60.0  # seconds; time enough for the upgrade
SECTIONS = {
    "task shop.*.child": {"isolation": "process"},
    "limit shop.limited*": {"shared": "yes", "max_running": "1 per argument account", "running_scope": "cluster"},
    "limit shop.metered*": {"shared": "yes", "rate_limit": "1/s per argument account", "rate_scope": "cluster"},
}


def send(scene: Scene, task: str, count: int, *args: object, **options: object) -> list[str]:
    """Send ``count`` tasks that run green, and as many that run in a child."""
    green = scene.send(f"shop.{task}", *args, count=count, **options)
    return green + scene.send(f"shop.{task}.child", *args, count=count, **options)


def command(scene: Scene, *words: str) -> str:
    done = run(scene.folder, *words, "-C", str(scene.folder / "client.ini"))
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def failed_ids(scene: Scene) -> set[str]:
    listed = run(scene.folder, "failed", "list", "--json", "-C", str(scene.folder / "client.ini"))
    return {json.loads(line)["id"] for line in listed.stdout.splitlines()}


def starts(scene: Scene, ids: list[str]) -> list[dict]:
    return [line for line in scene.notes(*ids) if line["event"] == "start"]


@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
@pytest.mark.parametrize("kind", ["celery", "own"])
def test_delayed_paused_limited_and_failed_tasks_survive_a_rolling_upgrade(
    kind: str, broker: str, open_scene: OpenScene
) -> None:
    scene = open_scene(broker, app="shop:app", results="redis", **SECTIONS)
    (scene.folder / "shop.py").write_text(load_program("rolling_upgrade/shop"))
    environ = {"KIND": kind, "BROKER": scene.url, "BACKEND": scene.results_url}
    previous = RELEASES[-1]
    path = os.pathsep.join(map(str, (released(previous, scene.folder), scene.folder, REPOSITORY)))

    # The old worker keeps one delayed task in its memory, and leaves tasks of each kind on the broker.
    [old] = scene.start("old", environ={**environ, "PYTHONPATH": path}, worker={"deferred_limit": 1})
    assert f"greenworker {previous}" in old.output
    command(scene, "control", "pause_task", "shop.paused*")
    due_at = time.time() + DELAY
    delayed = scene.fill("shop.plain", count=5, countdown=DELAY) + scene.fill("shop.plain.child", countdown=DELAY)
    paused = send(scene, "paused", 5)
    failed = send(scene, "plain", 2, "fixed")
    wait_until(lambda: failed_ids(scene) == set(failed), what="the failed tasks")
    wait_until(lambda: scene.parked() >= len(delayed) - 1, what="the delayed tasks to be parked")
    limited = send(scene, "limited", 30, kwargs={"account": "acme"})
    metered = send(scene, "metered", 20, kwargs={"account": "acme"})
    wait_until(lambda: starts(scene, limited) and starts(scene, metered), what="the first limited tasks")
    wait_until(lambda: survey(scene.client, nodes=False).side_queues, what="the side queues")

    # Both run for a while, and then the old one stops.
    [new] = scene.start("new", environ=environ)
    plain = send(scene, "plain", 20)
    paused += send(scene, "paused", 5)
    wait_until(lambda: len(starts(scene, plain)) == len(plain), what="the tasks for both workers")
    assert old.stop() == 0

    wait_until(lambda: len(scene.notes(*limited, *metered)) >= 2 * len(limited + metered), 120.0, "the limited tasks")
    assert scene.notes(*paused) == []
    assert failed_ids(scene) == set(failed)
    command(scene, "control", "resume_task", "shop.paused*")
    (scene.folder / "fixed").touch()
    command(scene, "failed", "retry", "--all", "--force")

    everything = delayed + paused + failed + limited + metered + plain
    scene.wait_notes(2 * len(everything), *everything, timeout=DELAY + 30)
    for task_id in everything:
        result = scene.client.AsyncResult(task_id)
        wait_until(lambda result=result: result.state == "SUCCESS", what=f"the result of {task_id}")
    assert new.stop() == 0
    assert Counter(line["id"] for line in starts(scene, everything)) == Counter(everything)
    assert {line["version"] for line in starts(scene, delayed + paused + failed)} == {greenworker.__version__}
    assert {line["version"] for line in starts(scene, limited)} == {previous, greenworker.__version__}
    assert min(line["at"] for line in starts(scene, delayed)) >= due_at
    assert max(itertools.accumulate(1 if each == "start" else -1 for each in scene.events(*limited))) == 1
    times = [line["at"] for line in starts(scene, metered)]
    assert max(times) - min(times) >= len(metered) - 3  # the first start may be late, after a child's start-up
    assert (scene.waiting(), scene.parked(), failed_ids(scene)) == (0, 0, set())
    assert "Traceback" not in new.output
