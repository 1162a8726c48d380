"""A task that is requeued at each shutdown is not mistaken for a poison message (the promise deadly_task)."""

from __future__ import annotations

import signal
import time
from contextlib import suppress

import psutil
import pytest

from greenworker.errors import EXIT_PUT_BACK
from tests.support.polling import wait_until
from tests.support.projects.sites import site_worker
from tests.support.scene import BROKERS, OpenScene
from tests.support.worker import Worker


@pytest.mark.full
def test_shutdowns_do_not_count_as_crashes(open_scene: OpenScene) -> None:
    scene = open_scene("sqlite")
    with scene.worker():
        pass
    [task] = scene.send("tidy", 30.0)
    for number in range(1, 5):
        with scene.worker(worker={"shutdown_timeout": "0s"}) as worker:
            wait_until(lambda number=number: len(scene.ids("begin")) == number, what="the task to begin again")
            assert worker.stop() == EXIT_PUT_BACK
    assert scene.waiting() == 1 and scene.ids("begin") == [task] * 4


KILLED_DEPLOYS = 4  # one more than max_crashes
FLAGS = {
    "child": (),
    "green": ("-P", "gevent"),
    "blocking": ("-P", "gevent"),
    "supervised": ("--processes", "1"),
}


def kill_all_processes(worker: Worker) -> None:
    """Kill them as a container's end does. A supervisor's workers are not in its process group."""
    for process in (psutil.Process(worker.pid), *psutil.Process(worker.pid).children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            process.kill()
    worker.wait()


@pytest.mark.full
@pytest.mark.parametrize("how", FLAGS)
@pytest.mark.parametrize("broker", BROKERS)
def test_a_death_after_sigterm_does_not_count_as_a_crash(open_scene: OpenScene, broker: str, how: str) -> None:
    scene = open_scene(broker)
    [task] = scene.send("sites.long", how == "blocking")
    for number in range(1, KILLED_DEPLOYS + 1):
        with site_worker(scene, *FLAGS[how]) as worker:
            wait_until(lambda number=number: len(scene.ids("begin")) == number, what="the task to begin again")
            worker.send(signal.SIGTERM)
            time.sleep(1.0)  # the grace period of the deploy
            kill_all_processes(worker)
    (scene.folder / "enough").touch()
    with site_worker(scene, *FLAGS[how]) as worker:
        wait_until(lambda: scene.ids("end") == [task], what="the task to end")
    assert "in isolation" not in worker.output
