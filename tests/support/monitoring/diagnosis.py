"""A small deployment of tests/programs/diagnosis/shop.py, and the commands that look at it."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from typing import Any

from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import Scene
from tests.support.worker import Worker, environment

NODE = "shop@lab"


def wait_for_value(get: Callable[[], Any]) -> Any:
    """Poll until ``get()`` returns something true, and return that."""
    found = []
    wait_until(lambda: found.append(get()) or found[-1])
    return found[-1]


class Shop:
    """The project of ``kind`` (native or celery) on the scene's broker."""

    def __init__(self, scene: Scene, kind: str, backend: str | None = None) -> None:
        self.scene = scene
        self.environ = {"KIND": kind, "BROKER": scene.url, **({"BACKEND": backend} if backend else {})}
        if scene.url.startswith("sqlite"):  # not a valid broker_url for Celery
            self.environ["GREENWORKER_BROKER_URL"] = scene.url
        (scene.folder / "shop.py").write_text(load_program("diagnosis/shop"))

    def start(self, **sections: Any) -> Worker:
        sections["worker"] = {"concurrency": 4, **sections.get("worker", {})}
        return self.scene.start("worker", app="shop:app", environ=self.environ, arguments=["-n", NODE], **sections)[0]

    def send(self, task: str, *args: Any, **options: Any) -> str:
        return self.scene.client.send_task(f"shop.{task}", args, **options).id

    def history(self, search: str) -> list[dict[str, Any]]:
        return self.scene.client.control.inspect(NODE, 20.0).task_history(search)

    def wait_for(self, task_id: str, state: str) -> dict[str, Any]:
        """Wait until the worker reports the task in ``state``, and return that entry."""
        return wait_for_value(lambda: [each for each in self.history(task_id) if each["state"] == state])[0]

    def command(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "greenworker", *arguments, "-A", "shop:app"]

    @property
    def process_options(self) -> dict[str, Any]:
        return {"cwd": self.scene.folder, "env": environment(self.scene.folder, self.environ), "text": True}

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.command(*arguments), capture_output=True, timeout=60, check=False, **self.process_options
        )

    def run_with_workers(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Like ``run``, but again if a busy machine has kept the worker from replying in time."""

        def attempt() -> subprocess.CompletedProcess[str] | None:
            done = self.run(*arguments)
            return None if "No worker replied" in done.stdout + done.stderr else done

        return wait_for_value(attempt)

    def findings(self, level: str, *, workers: bool = True) -> dict[str, str]:
        """Return the texts and fixes of doctor's findings at ``level``, by check."""
        done = (self.run_with_workers if workers else self.run)("doctor", "--json")
        assert done.stdout, done.stderr
        found: dict[str, str] = {}
        for each in json.loads(done.stdout)["findings"]:
            if each["level"] == level:
                found[each["check"]] = found.get(each["check"], "") + f"{each['text']}: {each['fix']}\n"
        return found
