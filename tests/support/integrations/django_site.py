"""A new Django project that uses Django's tasks framework."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.conftest import new_broker_url
from tests.support.programs import load_program
from tests.support.worker import Worker, environment


class Site:
    """A Django project in ``folder``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.environ: dict[str, str] = {}
        self.python("-m", "django", "startproject", "mysite", ".")

    def add_tasks(self) -> None:
        (self.folder / "shop").mkdir()
        for path in ("mysite/settings.py", "shop/tasks.py", "client.py", "transactions.py"):
            with (self.folder / path).open("a") as file:
                file.write(load_program(f"django_backend/{Path(path).stem}"))
        (self.folder / "shop/__init__.py").touch()
        (self.folder / "mysite/urls.py").write_text(load_program("django_backend/urls"))

    def use(self, broker: str, request: pytest.FixtureRequest) -> None:
        """Configure the broker in OPTIONS. The embedded broker needs no configuration."""
        if broker != "sqlite":
            options = {"broker": new_broker_url(broker, self.folder, request)}
            if broker == "rabbitmq":
                options["results"] = new_broker_url("redis", self.folder, request)
                options["config"] = str(self.folder / "worker.ini")
            self.environ["OPTIONS"] = json.dumps(options)

    def python(self, *arguments: str) -> str:
        environ = environment(self.folder, self.environ)
        command = [sys.executable, *arguments]
        done = subprocess.run(command, cwd=self.folder, env=environ, capture_output=True, timeout=100, check=False)
        assert done.returncode == 0, (done.stdout + done.stderr).decode()
        return done.stderr.decode()

    def expect(self, case: str) -> None:
        assert "Ran 0 tests" not in self.python("manage.py", "test", f"client.{case}")

    def worker(self, *arguments: str, **ini: Any) -> Worker:
        return Worker(self.folder, arguments=arguments, environ=self.environ, ini=ini)
