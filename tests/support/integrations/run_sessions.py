"""Workers for the tasks of ``programs/django_children/run_sessions.py``, as Celery's tasks or as Django's."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any

from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.integrations.django_project import django_environ
from tests.support.programs import load_program
from tests.support.scene import Scene
from tests.support.servers.postgres import Postgres
from tests.support.worker import Worker

OUR_SETTINGS = """\
from mysite.settings import *
TASKS = {"default": {"BACKEND": "greenworker.django.Backend"}}
"""


class Project:
    """``kind`` is "celery" or "django", for the tasks' API. ``database`` adds to each entry of DATABASES."""

    def __init__(self, scene: Scene, server: Postgres, kind: str, database: dict | None = None, **environ: str) -> None:
        self.scene = scene
        self.is_celery = kind == "celery"
        (scene.folder / "run_sessions.py").write_text(load_program("django_children/run_sessions"))
        (scene.folder / "our_settings.py").write_text(OUR_SETTINGS)
        self.environ = {**django_environ(server, scene.url), "RESULT_URL": scene.results_url, **environ}
        self.environ["DATABASE_SETTINGS"] = json.dumps(database or {})
        self.environ["PYTHONPATH"] += f":{scene.folder}"
        if not self.is_celery:
            self.environ["DJANGO_SETTINGS_MODULE"] = "our_settings"

    def worker(self, flags: str = "", **sections: Any) -> Worker:
        app = "mysite" if self.is_celery else "our_settings"
        arguments = ["--include", "run_sessions", *flags.split()]
        return self.scene.worker(app=app, arguments=arguments, environ=self.environ, **sections)

    def celery_worker(self, pool: str, concurrency: int) -> CeleryWorker:
        arguments = ["--include", "run_sessions", "-c", str(concurrency)]
        return CeleryWorker(self.scene.folder, "mysite", self.environ, arguments, pool=pool)

    def send(self, task: str, arguments: Iterable[Sequence[Any]]) -> list[str]:
        return self.scene.send_each(f"run_sessions.{task}", arguments, queue="celery" if self.is_celery else "default")

    def outcomes(self, ids: Iterable[str]) -> list[Any]:
        return [self.scene.client.AsyncResult(each).get(timeout=90) for each in ids]

    def run(self, task: str, *args: Any) -> Any:
        return self.outcomes(self.send(task, [args]))[0]
