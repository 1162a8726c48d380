"""A Celery project's extensions to its worker: remote-control commands, its own revokes, and a result backend."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from uuid import UUID

import pytest

from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene, node
from tests.support.worker import Worker

FILES = {"proj.py": load_program("celery_extensions/project")}
TIMEOUT = 30.0
Project = tuple[Scene, Worker]


@pytest.fixture(scope="module")
def project(open_module_scene: OpenScene) -> Iterator[Project]:
    """The worker finds its app next to Django's lazy settings, or it would not start."""
    scene = open_module_scene("redis")
    environ = {"BROKER": scene.url}
    with Worker(
        scene.folder, app="proj", ini=BEGIN_GREEN, files=FILES, arguments=["-c", "5"], environ=environ
    ) as worker:
        yield scene, worker


def ask(scene: Scene, command: str, **arguments: object) -> Any:
    name = node("worker")
    (reply,) = scene.celery.control.broadcast(command, arguments, destination=[name], reply=True, timeout=TIMEOUT)
    return reply[name]


def test_the_backend_is_probed_with_a_uuid(project: Project) -> None:
    _, worker = project
    UUID(worker.wait_for_line("backend asked for", TIMEOUT).split()[-1])


def test_a_command_changes_the_prefetch(project: Project) -> None:
    scene, _ = project
    for method, n, count in [("increment_eventually", 3, 13), ("decrement_eventually", 99, 1), ("set", 7, 7)]:
        assert ask(scene, "change_prefetch", method=method, n=n) == count
        assert ask(scene, "stats")["prefetch_count"] == count


def test_a_command_may_have_any_name_that_celery_does_not_have(project: Project) -> None:
    scene, _ = project
    assert ask(scene, "services") == "the project's"
    replies = scene.celery.control.broadcast("pause", {"queue": "mail"}, reply=True, limit=1, timeout=TIMEOUT)
    assert replies == [{node("worker"): "the project has paused mail"}]
    assert "pause" not in str(ask(scene, "hello", from_node="new@host"))  # or new workers would pause that queue


def test_a_task_that_the_project_has_revoked_does_not_run(project: Project) -> None:
    scene, worker = project
    task_id = str(UUID(int=1))
    scene.celery.send_task("proj.is_revoked", ["never"], task_id=task_id)
    worker.wait_for_line(f"^revoked {task_id}", TIMEOUT)
    assert "is_revoked never" not in worker.output


def test_a_green_task_sees_what_was_revoked_by_remote_control(project: Project) -> None:
    """As in prefork, a child has only a copy of the set."""
    scene, worker = project
    task_id = str(UUID(int=2))
    ask(scene, "revoke", task_id=task_id)
    scene.celery.send_task("proj.is_revoked", [task_id])
    assert worker.wait_for_line(f"^is_revoked {task_id}", TIMEOUT).endswith("True")


@pytest.mark.full
def test_a_green_task_is_among_the_active_requests(project: Project) -> None:
    scene, worker = project
    task_id = scene.celery.send_task("proj.report_running").id
    assert task_id in worker.wait_for_line(f"^running {task_id}", TIMEOUT).partition("among")[2]
