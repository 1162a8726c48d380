"""A worker of the Django project with the tasks of ``programs/django_children/database_tasks.py``."""

from __future__ import annotations

from typing import Any

from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.integrations.django_project import django_environ
from tests.support.programs import load_program
from tests.support.scene import Scene
from tests.support.servers.postgres import Postgres
from tests.support.worker import Ini, Worker

TENANTS = """
from mysite.settings import *
for database in DATABASES.values():
    database["ENGINE"] = "django_tenants.postgresql_backend"
TENANT_LIMIT_SET_CALLS = True
"""


def make_worker(
    scene: Scene,
    server: Postgres,
    *arguments: str,
    driver: str = "",
    path: object = ".",
    ini: Ini = BEGIN_GREEN,
    **more: str,
) -> Worker:
    """Return an unstarted worker. Its tasks are green by default, because only green tasks share connections."""
    (scene.folder / "database_tasks.py").write_text(load_program("django_children/database_tasks"))
    environ = {**django_environ(server, scene.url, driver), "RESULT_URL": scene.results_url, **more}
    environ["PYTHONPATH"] += f":{scene.folder}:{path}"
    return scene.worker(app="mysite", arguments=["--include", "database_tasks", *arguments], environ=environ, **ini)


def outcomes(scene: Scene, task: str, *args: Any, count: int) -> list[Any]:
    return [scene.outcome(each) for each in scene.send(task, *args, count=count)]


def orders(server: Postgres, schema: str = "public") -> list[int]:
    return [number for (number,) in server.execute(f"SELECT number FROM {schema}.shop_order ORDER BY number")]
