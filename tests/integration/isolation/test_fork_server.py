"""Whatever needs a fork server that has died gets a new one. Its children exit without warnings."""

import psutil
import pytest

from tests.support.execution.isolation import NO_GREEN_TASK, is_running, pids, shop
from tests.support.polling import wait_until
from tests.support.scene import OpenScene
from tests.support.worker import READY

pytestmark = pytest.mark.full

TIMEOUT = 40.0
BEAT = {"beat_schedule": {"tick": {"task": "tests.pinned_green", "schedule": 0.5}}}
TICK = r"tests\.pinned_green.* succeeded"


@pytest.mark.parametrize("processes", [1, 2])
def test_beat_goes_on_after_the_fork_server_is_killed(open_scene: OpenScene, processes: int) -> None:
    scene = open_scene("redis", results="redis", beat={"lease_timeout": "3s"})
    arguments = ["--processes", str(processes)] if processes > 1 else []
    with shop(scene, "celery", "-B", "-l", "INFO", *arguments, celery=BEAT) as worker:
        worker.wait_for_line(r"@\S+ ready$", TIMEOUT, count=processes)
        worker.wait_for_line(TICK, TIMEOUT)
        for pid in pids(scene, "process_init"):
            (server,) = psutil.Process(pid).children()
            server.kill()
        worker.wait_for_line(r"@\S+ ready$", TIMEOUT, count=2 * processes)
        worker.wait_for_line(TICK, TIMEOUT, count=worker.output.count(" succeeded") + 3)
        assert worker.stop() == 0
    assert worker.output.count("Restarting the worker") == processes


def test_a_worker_without_green_tasks_goes_on_after_the_fork_server_is_killed(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with shop(scene, "celery", **NO_GREEN_TASK) as worker:
        (server,) = psutil.Process(worker.pid).children()
        children = server.children()
        server.kill()
        wait_until(lambda: not any(is_running(each.pid) for each in children), TIMEOUT)
        assert scene.call("where").get(TIMEOUT) != worker.pid
        worker.wait_for_line(READY, TIMEOUT, count=2)


@pytest.mark.parametrize("arguments", [[], ["--processes", "2"]], ids=["single", "supervised"])
@pytest.mark.parametrize("kind", ["celery", "app"])
def test_no_process_exits_with_a_resource_warning(
    open_scene: OpenScene, monkeypatch: pytest.MonkeyPatch, kind: str, arguments: list[str]
) -> None:
    monkeypatch.setenv("PYTHONWARNINGS", "always::ResourceWarning")
    scene = open_scene("redis", results="redis")
    with shop(scene, kind, "-B", "--max-tasks-per-child", "2", *arguments, celery=BEAT) as worker:
        for _ in range(3):
            scene.run("pinned_process")
        assert worker.stop() == 0
        assert "ResourceWarning" not in worker.output
