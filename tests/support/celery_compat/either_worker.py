"""Starts Celery's worker or greenworker with the same flags, for a project in ``tests/programs/differential``."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.support.polling import wait_until
from tests.support.scene import Scene
from tests.support.worker import environment

PROJECT = "tests.programs.differential.pools"


class Run:
    """Either worker, with nothing but the given flags."""

    def __init__(self, scene: Scene, project: str = PROJECT) -> None:
        self.project = project
        self.scene = scene
        self.log = scene.folder / "worker.log"

    @contextmanager
    def worker(self, command: str, *flags: str, settings: Any = None, **variables: str) -> Iterator[subprocess.Popen]:
        scene = self.scene
        urls = {"BROKER": scene.url, "BACKEND": scene.results_url, "SETTINGS": json.dumps(settings or {})}
        environ = environment(scene.folder, {**scene.journal.environ, **urls, **variables})
        app = () if "CELERY_APP" in variables else ("-A", self.project)
        arguments = [sys.executable, "-m", command, *app, "worker", *flags]
        with self.log.open("w") as log:
            process = subprocess.Popen(arguments, cwd=scene.folder, env=environ, stdout=log, stderr=log)
        try:
            wait_until(lambda: "worker_ready" in self.signals(), 60.0, "the worker", self.log.read_text)
            yield process
        finally:
            for name in ("exported", "retried"):
                (scene.folder / name).touch()
            process.terminate()
            try:
                process.wait(30.0)
            finally:
                process.kill()
                print(self.log.read_text())

    def outcome(self, task: str, *args: Any, **options: Any) -> str:
        value = self.scene.celery.send_task(f"pools.{task}", args, **options).get(timeout=30, propagate=False)
        return value if isinstance(value, str) else type(value).__name__

    def signals(self) -> set[str]:
        return {line["signal"] for line in self.scene.journal.lines() if "signal" in line}

    def wait_for(self, event: str, count: int = 1) -> None:
        def seen() -> int:
            return sum(line.get("event") == event for line in self.scene.journal.lines())

        wait_until(lambda: seen() >= count, 30.0, event, self.scene.journal.lines)

    def said(self) -> list[str]:
        """Return the lines that ``login`` has logged, without times, ids and process numbers."""
        lines = [line for line in self.log.read_text().splitlines() if "said:" in line or "SECRET" in line]
        return [re.sub(r"[0-9a-f-]{36}|\d+", "0", line) for line in lines]
