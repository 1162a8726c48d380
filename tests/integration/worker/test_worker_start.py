"""Worker startup: its CPU time compared with Celery's, and the open file limit."""

from __future__ import annotations

import resource
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.scene import LIGHT, OpenScene
from tests.support.worker import Worker

ROUNDS = 5
CELERY_APP = """
from celery import Celery
app = Celery("start", broker={url!r})
"""


@pytest.mark.full
@pytest.mark.timeout(300)
def test_start_and_stop_take_less_cpu_time_than_with_celery(
    tmp_path: Path, open_scene: OpenScene, capsys: pytest.CaptureFixture[str]
) -> None:
    """Compares CPU time, which depends least on other processes, and takes the best of several rounds.

    Celery's worker gets the flags that make it fastest, so it waits for no other node.
    """
    scene = open_scene("rabbitmq", app=LIGHT)
    (tmp_path / "start_celery.py").write_text(CELERY_APP.format(url=scene.url))
    celery_environ = {"PYTHONPATH": str(tmp_path)}

    def celerys() -> CeleryWorker:
        return CeleryWorker(tmp_path, "start_celery", celery_environ, ["--without-heartbeat"], pool="gevent")

    rounds: list[tuple[float, float, float]] = []
    for _ in range(ROUNDS):
        ready, ours = cost(scene.worker)
        rounds.append((ready, ours, cost(celerys)[1]))
    ready, ours, theirs = (min(each) for each in zip(*rounds, strict=True))
    with capsys.disabled():
        print(f"\nready after {ready:.2f} s; start and end take {ours:.2f} s of a core, Celery's {theirs:.2f}", end="")
    assert ours < theirs


def test_open_file_limit_is_raised_to_hard_limit(tmp_path: Path) -> None:
    """This hard limit is too low for a thousand tasks with a connection or two each, so the worker warns."""
    files = {"shop.py": "from greenworker import App\napp = App('shop')\n"}
    worker = Worker(tmp_path, app="shop:app", files=files)
    worker._command[:0] = ["prlimit", "--nofile=256:1500"]
    with worker:
        assert "The open file limit of 1500 may be too low for 1000 concurrent tasks" in worker.output


def cost(worker: Callable[[], AbstractContextManager[object]]) -> tuple[float, float]:
    """Start and stop a worker. Return the seconds until it was ready, and its CPU time."""
    before, began = processor_time(), time.monotonic()
    with worker():
        ready = time.monotonic() - began
    return ready, processor_time() - before


def processor_time() -> float:
    """Return the CPU time of all child processes that have exited."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
