"""Time limits on the command line that Celery's worker accepts."""

from __future__ import annotations

from pathlib import Path

import pytest
from celery import Celery
from celery.exceptions import TimeLimitExceeded

from tests.support.programs import load_program
from tests.support.worker import Worker


@pytest.mark.full
def test_a_soft_limit_above_the_hard_one_is_only_a_warning(redis_url: str, tmp_path: Path) -> None:
    files = {"proj.py": load_program("celery_project_habits/nested")}
    flags = ["--soft-time-limit", "600", "--time-limit", "4"]
    with (
        Worker(tmp_path, app="proj", files=files, environ={"BROKER": redis_url}, arguments=flags) as worker,
        Celery("client", broker=redis_url, backend=redis_url, set_as_current=False) as client,
    ):
        worker.wait_for_line(r"soft_time_limit \(10m\) has no effect")
        ids = [client.send_task("proj.send_endless", [name]).get(30) for name in ("green", "default", "own limit")]
        for task_id in ids:
            assert isinstance(client.AsyncResult(task_id).get(30, propagate=False), TimeLimitExceeded)
