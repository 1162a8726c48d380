"""``async def`` tasks of a Celery project, and async code in its other tasks."""

from __future__ import annotations

from pathlib import Path

import pytest
from celery import Celery
from celery.exceptions import TimeLimitExceeded

from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.programs import load_program
from tests.support.worker import Ini, Worker

PROJECT = load_program("celery_project_async/project")


@pytest.mark.parametrize("ini", [BEGIN_GREEN, pytest.param({}, marks=pytest.mark.full)], ids=["green", "default"])
def test_async_tasks_of_a_celery_project(redis_url: str, tmp_path: Path, ini: Ini) -> None:
    """Celery's worker would fail here, trying to store a coroutine as the result."""
    files = {"project.py": PROJECT}
    worker = Worker(
        tmp_path, app="project", ini=ini, environ={"BROKER": redis_url}, files=files, arguments=["-c", "50"]
    )
    with worker, Celery("client", broker=redis_url, backend=redis_url) as client:
        sent = [client.send_task(name, (n, 1)[:count]) for n in range(30) for name, count in (("add", 2), ("calls", 1))]
        assert [result.get(20) for result in sent] == [n + 1 for n in range(30) for _ in range(2)]
        assert client.send_task("retries").get(20) == 2
        assert client.send_task("soft").get(20) == "cleaned up"
        with pytest.raises(TimeLimitExceeded):
            client.send_task("hard").get(20)
