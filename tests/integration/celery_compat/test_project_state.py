"""What a project written for prefork expects of its process: startup state, its JSON codec, and its subprocesses."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from celery.exceptions import TaskRevokedError, TimeLimitExceeded

from tests.support.celery_compat import celery_versions
from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.celery_compat.project_state import TIMEOUT, Project, open_client
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.worker import AS_IN_PREFORK, REPOSITORY, Worker

FILES = {"project.py": load_program("project_state/project")}
AT_STARTUP = ["2.67", "acme", "eu", ["start"], 7, "Asia/Tokyo", "de", "/shop/", {"region": "eu"}]


@pytest.fixture(scope="module", params=["gevent", pytest.param("eventlet", marks=pytest.mark.full)])
def project(
    request: pytest.FixtureRequest, redis_module_url: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Project]:
    folder = tmp_path_factory.mktemp("project")
    url = redis_module_url
    with open_client(url) as client:
        arguments = ["-P", request.param, "-c", "1000", *AS_IN_PREFORK]
        with Worker(folder, app="project", files=FILES, environ={"BROKER": url}, arguments=arguments) as worker:
            yield Project(client, folder, worker)


def check_like_prefork(project: Project) -> None:
    assert project.run("look") == AT_STARTUP
    assert len({project.run("cached") for _ in range(10)}) <= 4, "finished tasks may still hold a few"
    assert project.run("codec", {"set": [1]}) == ["set", {"set": [3, 4]}]
    assert project.run("links", "link") == 1
    project.wait_for("link-first-1", "link-second-1", "link-next-1", "link-last-2")


def test_tasks_see_same_state_as_under_prefork(project: Project) -> None:
    check_like_prefork(project)


@pytest.mark.full
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_children_see_same_state(pool: str, redis_url: str, tmp_path: Path) -> None:
    arguments = ["-P", pool, "--isolation", "process"]
    worker = Worker(tmp_path, app="project", files=FILES, environ={"BROKER": redis_url}, arguments=arguments)
    with worker, open_client(redis_url) as client:
        check_like_prefork(Project(client, tmp_path, worker))


@pytest.mark.full
def test_prefork_meets_same_expectations(redis_url: str, tmp_path: Path) -> None:
    (tmp_path / "project.py").write_text(FILES["project.py"])
    worker = CeleryWorker(tmp_path, "project", {"BROKER": redis_url}, ["-c", "1"], pool="prefork")
    with worker, open_client(redis_url) as client:
        check_like_prefork(Project(client, tmp_path, worker))


@pytest.mark.every_environment
@pytest.mark.full
@pytest.mark.parametrize("pool", ["threads", "solo"])
def test_threads_and_solo_pools_see_same_state(pool: str, redis_url: str, tmp_path: Path) -> None:
    arguments = ["-P", pool, *AS_IN_PREFORK]
    worker = Worker(tmp_path, app="project", files=FILES, environ={"BROKER": redis_url}, arguments=arguments)
    with worker, open_client(redis_url) as client:
        project = Project(client, tmp_path, worker)
        check_like_prefork(project)
        assert project.run("connections") == [pool == "solo"] * 2
        assert ("Tasks will not see" in worker.output) == (pool != "solo")


def test_each_task_has_own_copy_of_startup_state(project: Project) -> None:
    project.run("meddle")
    assert project.run("look") == AT_STARTUP


def test_startup_connections_are_hidden_from_tasks_with_warning(project: Project) -> None:
    assert project.run("connections") == [False, False]
    line = project.worker.wait_for_line("Tasks will not see")
    assert "see context variable session, project.local.connection, set at startup" in line
    assert "isolation = process" in line


def is_running(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


def spawned(project: Project, name: str) -> list[int]:
    project.wait_for(name)
    return [int(pid) for pid in (project.folder / name).read_text().split()]


def test_terminate_kills_only_the_tasks_own_subprocesses(project: Project) -> None:
    left = project.run("leaves")
    first, second = (project.client.send_task("spawns", [name]) for name in ("first", "second"))
    own, others = spawned(project, "first"), spawned(project, "second")
    first.revoke(terminate=True)
    wait_until(lambda: not any(map(is_running, own)), TIMEOUT, "the shell and its child are gone")
    with pytest.raises(TaskRevokedError):
        first.get(TIMEOUT)
    assert all(map(is_running, [*others, left]))
    for pid in (left, others[1]):
        os.kill(pid, signal.SIGKILL)
    second.get(TIMEOUT)


def test_a_hard_time_limit_kills_subprocesses_unless_they_are_detached(project: Project) -> None:
    results = [
        project.client.send_task("spawns", [name], {"start_new_session": name == "detached"}, time_limit=4)
        for name in ("limited", "detached")
    ]
    limited, detached = spawned(project, "limited"), spawned(project, "detached")
    for result in results:
        with pytest.raises(TimeLimitExceeded):
            result.get(TIMEOUT)
    wait_until(lambda: not any(map(is_running, limited)), TIMEOUT, "the shell and its child are gone")
    assert all(map(is_running, detached))
    os.kill(detached[1], signal.SIGKILL)


@pytest.mark.packages
def test_task_ignore_result_overrides_message_before_celery_5_6_3(redis_url: str, tmp_path: Path) -> None:
    path = os.pathsep.join(map(str, (celery_versions.packages("5.6.0"), tmp_path, REPOSITORY)))
    environ = {"BROKER": redis_url, "PYTHONPATH": path}
    worker = Worker(tmp_path, app="project", files=FILES, environ=environ, arguments=["-c", "1"])
    with worker, open_client(redis_url) as client:
        ignored = client.send_task("ignored", ignore_result=False)
        check_like_prefork(Project(client, tmp_path, worker))
        assert ignored.state == "PENDING"
