"""A healthy reload is not mistaken for a crash."""

import os
import signal

import psutil
import pytest

from tests.support.execution.isolation import is_running, pids, shop
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, OpenScene
from tests.support.worker import READY, Worker

pytestmark = pytest.mark.full

TIMEOUT = 60.0
PROJECT = "from celery import Celery\napp = Celery(broker={url!r})\n"


def test_the_template_of_a_named_worker_exits_cleanly(open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    ini = {"worker mail": {"processes": 2}, "worker export": {}}
    files = {"proj.py": PROJECT.format(url=scene.url)}
    with Worker(scene.folder, app="proj", ini=ini, files=files, named=False) as worker:
        worker.wait_for_line("worker processes are ready", TIMEOUT)
        old = psutil.Process(worker.pid).children()
        worker.send(signal.SIGHUP)
        wait_until(lambda: not any(each.is_running() for each in old), TIMEOUT)
        assert worker.stop() == 0
    assert "exited (" not in worker.output


@pytest.mark.parametrize("broker", BROKERS)
@pytest.mark.parametrize("arguments", [[], ["--processes", "1"]], ids=["single", "supervised"])
def test_a_reload_does_not_count_as_a_crash_of_prefetched_tasks(
    open_scene: OpenScene, broker: str, arguments: list[str]
) -> None:
    scene = open_scene(broker, results=True, broker={"lease_timeout": "5s"})
    first, second = scene.folder / "first", scene.folder / "second"
    with shop(scene, "app", "-c", "1", "--prefetch-multiplier", "4", *arguments) as worker:
        scene.wait_notes(1, scene.call("pinned_process", str(first)))
        prefetched = scene.call("pinned_process", str(second))
        wait_until(lambda: scene.waiting() == 0, TIMEOUT)
        worker.send(signal.SIGHUP)
        wait_until(lambda: scene.waiting() == 1, TIMEOUT)
        first.touch()
        worker.wait_for_line(READY, TIMEOUT, count=2)
        scene.wait_notes(1, prefetched, timeout=TIMEOUT)
        child = pids(scene, "begin")[-1]
        os.kill(child, signal.SIGKILL)
        wait_until(lambda: not is_running(child), TIMEOUT)
        second.touch()
        prefetched.get(TIMEOUT)
    assert "2 times" not in worker.output
    is_quarantined = "was running when its process died" in worker.output
    assert is_quarantined == (broker == "rabbitmq"), "only RabbitMQ marks every message that is returned"
