"""kombu's transport options change the names of Redis keys. A worker with the same options reads those keys."""

from __future__ import annotations

from pathlib import Path

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_driver
from greenworker.broker.publisher import PublisherOptions
from tests.support.greenproc import run_python
from tests.support.polling import wait_until
from tests.support.programs import fill, load_program
from tests.support.scene import OpenScene
from tests.support.servers.redis_server import client
from tests.support.worker import Worker

OPTIONS = {"global_keyprefix": "shop:", "sep": ":", "priority_steps": list(range(10))}
SAME = {"global_keyprefix": "shop:", "sep": ":", "priority_steps": "0, 1, 2, 3, 4, 5, 6, 7, 8, 9"}


def test_worker_uses_same_key_layout_as_its_clients(open_scene: OpenScene) -> None:
    scene = open_scene("redis", broker={**SAME, "lease_timeout": "1s"})
    celery = scene.new_celery(broker_transport_options=OPTIONS)
    sent = [celery.send_task("tests.work", [0.0], priority=priority).id for priority in (7, 0, 9, 4)]
    with scene.worker(worker={"concurrency": 1, "prefetch_multiplier": 1}) as worker:
        wait_until(lambda: len(scene.ids("end")) == 4, what="all tasks to end")
        assert scene.ids("end") == [sent[1], sent[3], sent[0], sent[2]], "the lowest number is the most urgent"
        assert len(celery.control.ping(timeout=5, limit=1)) == 1
        scene.send("work", 0.0, countdown=61)
        scene.send("missing")
        driver = make_driver([scene.url], ConnectionOptions(**OPTIONS))
        dead = driver.dead_queue("celery.dead", PublisherOptions())
        wait_until(lambda: len(list(dead.browse())) == 1, what="the dead letter")
        dead.close()
        [held] = scene.send("work", 30.0)
        wait_until(lambda: held in scene.ids("begin"), what="the long task to begin")
        worker.kill()
    with scene.worker(worker={"shutdown_timeout": "0s"}):
        wait_until(lambda: scene.ids("begin").count(held) == 2, what="the killed worker's task to begin again")
    keys = [key.decode() for key in client(scene.url).keys("*")]
    assert [key for key in keys if not key.startswith("shop:")] == []


@pytest.mark.full
def test_lists_in_other_layouts_are_logged(open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    for options in ({"global_keyprefix": "shop:"}, {"sep": ":"}, {"priority_steps": list(range(10))}):
        scene.new_celery(broker_transport_options=options).send_task("tests.work", [0.0], priority=5)
    client(scene.url).lpush("other:celery", "none of ours")
    with scene.worker() as worker:
        told = worker.output.count("which this worker does not read")
    assert told == 3


PROJECT = load_program("redis_layouts/project")


@pytest.mark.full
def test_celery_project_with_custom_key_layout(redis_url: str, tmp_path: Path) -> None:
    files = {"shop.py": fill(PROJECT, url=redis_url, options=OPTIONS)}
    with Worker(tmp_path, app="shop", files=files, arguments=["-c", "4"]) as worker:
        call = (
            "from shop import add, app; print(add.apply_async((1, 2), priority=5).get(timeout=10), app.control.ping())"
        )
        assert run_python(call, env={"PYTHONPATH": str(tmp_path)}).startswith("3 [{")
        assert "kombu's transport" not in worker.output
