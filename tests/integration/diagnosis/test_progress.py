"""``greenworker task`` and the dashboard's routes report what a task has stored with ``update_state``."""

from __future__ import annotations

import re
from typing import Any

import httpx
import pytest

from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.monitoring.dashboard import TOKEN
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene
from tests.support.worker import run

CASES = [
    ("celery_jobs", "redis", "green"),
    ("celery_jobs", "rabbitmq", "process"),
    ("jobs", "sqlite", "green"),
    ("jobs", "redis", "process"),
]
TEXT = "1 of 4 {'file': '<b>secret'}"


@pytest.mark.environment("module")
@pytest.mark.full
@pytest.mark.parametrize(("module", "broker", "isolation"), CASES)
def test_progress_is_shown_only_with_the_token(
    open_scene: OpenScene, monkeypatch: pytest.MonkeyPatch, module: str, broker: str, isolation: str
) -> None:
    scene = open_scene(broker, app=module, results=True if broker == "sqlite" else "redis")
    (scene.folder / f"{module}.py").write_text(load_program(f"awaiting/{module}"))
    monkeypatch.setenv("BROKER", scene.url)
    monkeypatch.setenv("BACKEND", scene.results_url)
    sections = {"http": {"listen": "127.0.0.1:0", "token": TOKEN}, "task jobs.steps_process": {"isolation": "process"}}
    (worker,) = scene.start("worker", **BEGIN_GREEN, **sections)
    url = re.search(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))
    assert url is not None
    result = scene.call(f"jobs.steps_{isolation}", str(scene.folder / "gate"))
    wait_until(lambda: result.state == "PROGRESS")

    def shown(route: str, headers: dict[str, str]) -> list[Any]:
        answer = httpx.get(f"{url[0]}/{route}", headers=headers, timeout=20.0, trust_env=False).json()
        return [task.get("progress") for task in answer.get(route, [])]

    expected = [{"state": "PROGRESS", "text": TEXT, "fraction": 0.25}]
    for route in "running", "tasks":
        wait_until(lambda route=route: shown(route, {"X-Greenworker-Token": TOKEN}) == expected)
        wait_until(lambda route=route: shown(route, {}) == [None])
    printed = run(scene.folder, "task", "-C", "worker.ini", "-A", module, result.id)
    assert f"Progress     [#####---------------] {TEXT}\n" in printed.stdout, printed
    (scene.folder / "gate").touch()
    assert worker.stop() == 0
