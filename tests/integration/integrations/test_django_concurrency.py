"""Django's tasks run one at a time, as with django-tasks-db, until the operator sets the concurrency."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.celery_compat.celery_versions import install
from tests.support.execution.advice import sections_of, switched_on
from tests.support.integrations.database_tasks import orders
from tests.support.integrations.django_project import server
from tests.support.integrations.run_sessions import Project
from tests.support.polling import wait_until
from tests.support.scene import OpenScene
from tests.support.servers.postgres import Postgres
from tests.support.worker import environment, run

__all__ = ["server"]

RUNS = 50
NOTICE = "Tasks run one at a time in each worker process"
ONLY_SLOT = "Task run_sessions.parent waits for task run_sessions.recurse, but takes the only slot"
PEER_SETTINGS = """\
from mysite.settings import *
INSTALLED_APPS += ["django_tasks_db"]
TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}
"""


@pytest.fixture
def project(open_scene: OpenScene, server: Postgres) -> Project:
    server.execute("DELETE FROM shop_order; INSERT INTO shop_order (number) VALUES (0)")
    return Project(open_scene("redis", results="redis"), server, "django")


def add_credits(project: Project, server: Postgres) -> int:
    project.outcomes(project.send("add_credit", [()] * RUNS))
    return orders(server)[0]


def count_calls_with_own_key(project: Project, server: Postgres) -> int:
    server.execute("DELETE FROM shop_order")
    project.outcomes(project.send("call_as", [(customer,) for customer in range(RUNS)]))
    return len(orders(server))


@pytest.mark.parametrize("flags", ["", pytest.param("--isolation process", marks=pytest.mark.full)])
def test_no_credit_is_lost_and_no_key_is_another_customers(project: Project, server: Postgres, flags: str) -> None:
    with project.worker(flags) as worker:
        assert add_credits(project, server) == RUNS
        assert count_calls_with_own_key(project, server) == RUNS
    assert NOTICE in worker.output


@pytest.mark.packages
def test_nor_with_django_tasks_db(project: Project, server: Postgres) -> None:
    folder = project.scene.folder
    (folder / "peer_settings.py").write_text(PEER_SETTINGS)
    environ = environment(folder, {**project.environ, "DJANGO_SETTINGS_MODULE": "peer_settings"})
    environ["PYTHONPATH"] += f":{install('django-tasks-db', ['--no-deps', 'django-tasks-db'])}"

    def manage(*arguments: str) -> None:
        subprocess.run([sys.executable, "-m", "django", *arguments], cwd=folder, env=environ, check=True, timeout=90)

    def run_backlog(call: str) -> None:
        manage("shell", "-c", f"from run_sessions import *\nfor customer in range({RUNS}): {call}")
        manage("db_worker", "--batch", "--no-startup-delay", "--no-reload")

    manage("migrate", "django_tasks_database")
    run_backlog("add_credit.enqueue()")
    assert orders(server) == [RUNS]
    server.execute("DELETE FROM shop_order")
    run_backlog("call_as.enqueue(customer)")
    assert len(orders(server)) == RUNS


@pytest.mark.full
def test_a_concurrency_lets_runs_overlap(project: Project, server: Postgres) -> None:
    with project.worker("-c 100") as worker:
        assert add_credits(project, server) < RUNS
        assert count_calls_with_own_key(project, server) < RUNS
    assert NOTICE not in worker.output


@pytest.mark.full
@pytest.mark.parametrize("flags", ["", "-c 1", "--isolation process"])
def test_a_task_that_waits_for_another_from_the_only_slot_gets_a_warning(project: Project, flags: str) -> None:
    with project.worker(flags) as worker:
        ids = project.send("parent", [()])
        worker.wait_for_line(ONLY_SLOT, 30)
        with project.scene.worker(
            "second", app="our_settings", environ=project.environ, worker={"include": "run_sessions"}
        ):
            assert project.outcomes(ids) == [2]
    assert worker.output.count(ONLY_SLOT) == 1
    assert (NOTICE in worker.output) == (flags != "-c 1")


@pytest.mark.full
def test_a_busy_worker_leaves_the_next_task_to_an_idle_one(project: Project) -> None:
    with project.worker(worker={"shutdown_timeout": "0.1s"}):
        (long,) = project.send("query_and_sleep", [(600,)])
        wait_until(lambda: project.scene.waiting("default") == 0, what="the long task has been taken")
        ids = project.send("query_and_sleep", [(0,)] * 4)
        second = project.scene.worker(
            "second", app="our_settings", environ=project.environ, worker={"include": "run_sessions"}
        )
        with second:
            assert project.outcomes(ids) == [None] * 4
        assert not project.scene.client.AsyncResult(long).ready()


@pytest.mark.full
def test_the_doctor_proposes_more_at_once_and_shared_connections(project: Project) -> None:
    scene = project.scene
    with project.worker() as worker:
        project.send("query_and_sleep", [(0.3,)] * 200)
        assert "-c " in worker.wait_for_line("one at a time until the concurrency is set.*may overlap", 60)
        run(scene.folder, "doctor", "-b", scene.url, "--write", "next.ini", timeout=60)
    text = (scene.folder / "next.ini").read_text()
    assert not any(sections_of(text).values())
    assert set(sections_of(switched_on(text))["worker"]) == {"concurrency", "share_database_connections"}
    assert "the runs of your tasks may overlap" in text.replace("\n# ", " ")
