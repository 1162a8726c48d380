"""The tasks of celery-batches run in batches, and none of their messages is lost or run twice."""

from __future__ import annotations

import os
import re
import signal

import pytest

from tests.support.celery_compat.celery_versions import install, packages
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import REPOSITORY, Worker

pytestmark = pytest.mark.packages  # it installs an older Celery
FILES = {"proj.py": load_program("celery_batches/project")}
TIMEOUT = 30.0


@pytest.fixture(scope="module")
def path() -> str:
    """A Python path with celery-batches, and a Celery that it supports."""
    folder = str(install("celery-batches", ["--no-deps", "celery-batches==0.11"]))
    return os.pathsep.join([folder, str(packages("5.6")), str(REPOSITORY)])


def worker_of(scene: Scene, path: str, url: str = "", flags: str = "") -> Worker:
    environ = {"PYTHONPATH": path, "BROKER": url or scene.url}
    return Worker(
        scene.folder, app="proj", files=FILES, arguments=flags.split(), environ=environ, start_timeout=TIMEOUT
    )


def send(scene: Scene, task: str, numbers: range) -> None:
    scene.send_each(f"proj.{task}", [(number,) for number in numbers])


@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
@pytest.mark.parametrize("flags", ["", "-P gevent"])
def test_batches_run_and_survive_a_shutdown(broker: str, flags: str, open_scene: OpenScene, path: str) -> None:
    scene = open_scene(broker)
    with worker_of(scene, path, flags=flags) as worker:
        send(scene, "by_count", range(23))  # more than two slots would prefetch
        worker.wait_for_line(re.escape(f"by_count {list(range(20))}"), TIMEOUT)
        send(scene, "by_time", range(30, 31))
        worker.wait_for_line(re.escape("by_time [30]"), TIMEOUT)
        send(scene, "slow", range(40, 42))
        worker.wait_for_line("slow started", TIMEOUT)
        worker.send(signal.SIGTERM)
        worker.wait_for_line(r"Warm shutdown.* running tasks \(1\)", TIMEOUT)
        (scene.folder / "go").touch()
        assert worker.wait() == 0
    assert "slow finished" in worker.output and "ERROR" not in worker.output
    wait_until(lambda: scene.waiting() == 3, TIMEOUT, "only the incomplete batch is back in its queue")


def test_a_lost_connection_does_not_duplicate_collected_messages(open_scene: OpenScene, path: str) -> None:
    scene = open_scene("rabbitmq")
    proxy = scene.proxy()
    with worker_of(scene, path, scene.through(proxy)) as worker:
        send(scene, "by_count", range(10))
        worker.wait_for_line("holding", TIMEOUT, count=10)
        proxy.cut()
        assert worker.wait_for_line("by_count \\[", TIMEOUT) == f"by_count {list(range(10))}"


@pytest.mark.parametrize("flags", ["", "-c 50 --children 2"])
def test_each_batch_has_a_child_to_itself(flags: str, open_scene: OpenScene, path: str) -> None:
    scene = open_scene("redis")
    with worker_of(scene, path, flags=flags) as worker:
        send(scene, "uses_global", range(5))
        send(scene, "plain", range(1))
        worker.wait_for_line(r"started \d in", TIMEOUT, count=2)
        (scene.folder / "go").touch()
        worker.wait_for_line(r"batch \d read", TIMEOUT, count=5)
        worker.wait_for_line("plain 0", TIMEOUT)
    assert sorted(re.findall(r"batch (\d) read (\d)", worker.output)) == [(str(n), str(n)) for n in range(5)]
    assert len(set(re.findall(r"started \d in (\d+)", worker.output))) == 2


def test_a_batch_that_crashes_takes_only_its_child(open_scene: OpenScene, path: str) -> None:
    scene = open_scene("redis")
    with worker_of(scene, path) as worker:
        send(scene, "crash", range(3))
        worker.wait_for_line("A batch of task proj.crash crashed its child process .*exitcode 7", TIMEOUT, count=3)
        send(scene, "by_time", range(1))
        worker.wait_for_line(re.escape("by_time [0]"), TIMEOUT)
        assert worker.stop() == 0
