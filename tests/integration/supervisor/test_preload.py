"""Worker processes that are forked from one import of the project."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psutil
import pytest
from celery.utils.nodenames import worker_direct

from tests.support.celery_compat.celery_versions import install
from tests.support.polling import wait_until
from tests.support.programs import PROGRAMS, load_program
from tests.support.scene import OpenScene, Scene, node
from tests.support.servers.agent_sink import open_sink
from tests.support.servers.postgres import Postgres
from tests.support.servers.rabbitmq import free_port
from tests.support.supervisor.processes import TIMEOUT, is_running
from tests.support.tiers import quick_only
from tests.support.worker import REPOSITORY, Worker

NODES = ("worker", "worker-2", "worker-3")
NODE_READY = r"@\S+ ready$"
MODES = {
    "default": (),
    "green": ("--thread-safe",),
    "eventlet": ("-P", "eventlet", "--worker-preload"),
    "threads": ("-P", "threads", "--worker-preload"),
}


class Project:
    """The program ``preload/project``, on three processes."""

    def __init__(self, scene: Scene) -> None:
        self.scene = scene
        (scene.folder / "proj.py").write_text(load_program("preload/project"))
        self.write_extra("use = lambda: 'old'")

    def write_extra(self, source: str) -> None:
        (self.scene.folder / "extra.py").write_text(source)

    @contextmanager
    def worker(self, *arguments: str, **environ: str) -> Iterator[Worker]:
        environ |= {"BROKER": self.scene.url, "BACKEND": self.scene.results_url, "no_proxy": "*"}
        arguments = ("--processes", "3", "-c", "6", *arguments)
        with self.scene.worker(app="proj", arguments=arguments, environ=environ) as worker:
            worker.wait_for_line("all 3 worker processes are ready", TIMEOUT)
            yield worker

    def send(self, task: str, name: str) -> Any:
        return self.scene.celery.send_task(f"proj.{task}", queue=worker_direct(node(name)))

    def run_on_each(self, task: str) -> list[Any]:
        return [self.send(task, name).get(TIMEOUT) for name in NODES]

    def pid_of(self, name: str) -> int:
        (reply,) = self.scene.celery.control.broadcast("stats", destination=[node(name)], reply=True, timeout=TIMEOUT)
        return reply[node(name)]["pid"]

    def pids(self, event: str) -> list[int]:
        lines = map(str.split, (self.scene.folder / "events").read_text().splitlines())
        return sorted(int(pid) for pid, noted in lines if noted == event)


@pytest.fixture
def project(open_scene: OpenScene) -> Project:
    return Project(open_scene("redis", results="redis"))


def template_of(worker: Worker, count: int = 1) -> int:
    return int(re.findall(r"template process (\d+)", worker.wait_for_line("Preloaded", TIMEOUT, count=count))[0])


@pytest.mark.environment("mode")
@pytest.mark.parametrize("mode", quick_only(MODES, "default"))
def test_processes_share_the_import_and_nothing_else(project: Project, mode: str) -> None:
    with project.worker(*MODES[mode], "--logfile", "%n%I.log") as worker:
        described = project.run_on_each("describe")
        family = psutil.Process(worker.pid).children(recursive=True)
        assert worker.stop() == 0
    assert len(project.pids("import")) == 1
    for key in described[0]:
        assert len({each[key] for each in described}) == 3, key
    for event in "celeryd_init", "worker_init", "worker_ready", "worker_shutdown":
        assert project.pids(event) == project.pids("import")
    assert len(set(project.pids("worker_shutting_down"))) == 3
    initialized = project.pids("worker_process_init")
    if "-P" in MODES[mode]:
        assert initialized == []  # as in Celery's pools of that name
    else:
        assert {each["pid"] for each in described} <= set(initialized)
    in_each_worker = 2 if mode == "default" else 1  # its two children, or the worker itself
    assert len(initialized) == len(set(initialized)) <= 3 * in_each_worker
    assert not set(initialized) & set(project.pids("import"))
    for name in NODES:
        assert (project.scene.folder / f"{name}.log").read_text().count("all running tasks finished") == 1
    wait_until(lambda: not any(is_running(each.pid) for each in family))


@pytest.mark.full
@pytest.mark.parametrize(("mode", "preload"), [("default", "yes"), ("green", "yes"), ("default", "no")])
def test_fork_imports_no_more_of_greenworker(project: Project, mode: str, preload: str) -> None:
    """Each fork would have its own copy, and after an upgrade it would be of another version."""
    project.write_extra(load_program("preload/late_imports"))
    with project.worker(*MODES[mode], GREENWORKER_WORKER_PRELOAD=preload):
        assert project.run_on_each("use") == [[], [], []]


@pytest.mark.parametrize("mode", quick_only(["green", "default"], "green"))
def test_killed_fork_is_replaced_without_an_import_and_its_task_is_reported(project: Project, mode: str) -> None:
    with project.worker(*MODES[mode]) as worker:
        held = project.send("hold", "worker-2")
        wait_until(lambda: project.pids("hold"), TIMEOUT)
        assert project.send("is_held", "worker-2").get(TIMEOUT), "file locks are per task in a fork too"
        pid = project.pid_of("worker-2")
        assert (project.pids("hold") == [pid]) == (mode == "green")
        os.kill(pid, signal.SIGKILL)
        worker.wait_for_line(rf"worker process {pid} exited \(by SIGKILL\)")
        assert "WorkerLost" in repr(held.get(TIMEOUT, propagate=False))
        assert project.send("describe", "worker-2").get(TIMEOUT)["pid"] not in project.pids("hold")
        assert len(project.pids("import")) == 1


@pytest.mark.full
@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGSTOP])
def test_lost_template_costs_no_task_and_is_replaced(project: Project, signum: signal.Signals) -> None:
    with project.worker() as worker:
        held = project.send("hold", "worker-2")
        wait_until(lambda: project.pids("hold"), TIMEOUT)
        os.kill(template_of(worker), signum)
        os.kill(project.pid_of("worker-3"), signal.SIGKILL)
        assert is_running(template_of(worker, 2))
        assert not psutil.pid_exists(template_of(worker))
        (project.scene.folder / "release").touch()
        assert [held.get(TIMEOUT)] == project.pids("hold")
        assert project.run_on_each("use") == ["old"] * 3


@pytest.mark.full
def test_nothing_outlives_a_killed_supervisor(project: Project) -> None:
    with project.worker() as worker:
        family = [each.pid for each in psutil.Process(worker.pid).children(recursive=True)]
        assert template_of(worker) in family
        worker.send(signal.SIGKILL)
        wait_until(lambda: not any(map(is_running, family)), TIMEOUT)


@pytest.mark.full
def test_reload_imports_new_code_once_and_survives_broken_code(project: Project) -> None:
    with project.worker() as worker:
        old = [project.pid_of(name) for name in NODES]
        project.write_extra("1 / 0")
        worker.send(signal.SIGHUP)
        worker.wait_for_line("keeping the old workers", TIMEOUT)
        os.kill(old.pop(), signal.SIGKILL)
        worker.wait_for_line("by SIGKILL", TIMEOUT)
        assert project.run_on_each("use") == ["old"] * 3
        project.write_extra("use = lambda: 'newer'")
        worker.send(signal.SIGHUP)
        wait_until(lambda: not any(map(is_running, old)), TIMEOUT)
        assert project.run_on_each("use") == ["newer"] * 3
        assert len(project.pids("import")) == 3
        wait_until(lambda: len(project.pids("worker_ready")) == 2, TIMEOUT)
        assert not psutil.pid_exists(template_of(worker))
        assert project.pids("worker_shutdown") == [template_of(worker)]


@pytest.mark.full
def test_hangup_to_one_process_reloads_all(project: Project) -> None:
    with project.worker() as worker:
        project.write_extra("use = lambda: 'newer'")
        old = [project.pid_of(name) for name in NODES]
        os.kill(old[1], signal.SIGHUP)
        wait_until(lambda: not any(map(is_running, old)), TIMEOUT)
        assert project.run_on_each("use") == ["newer"] * 3
        assert worker.output.count("Reloading") == 1


def served_by(port: int) -> int:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{port}") as reply:
        return int(reply.read())


@pytest.mark.environment("mode")
@pytest.mark.full
@pytest.mark.parametrize("mode", MODES)
def test_the_template_is_to_its_forks_what_the_parent_is_in_prefork(project: Project, mode: str) -> None:
    project.write_extra(load_program("preload/parent"))
    ports = {"IMPORT_PORT": str(free_port()), "READY_PORT": str(free_port())}
    with project.worker(*MODES[mode], **ports) as worker:
        assert project.pids("cleared") == [template_of(worker)], "before any task starts"
        first = project.run_on_each("use")
        for name, signum in ("worker", signal.SIGKILL), ("worker-2", signal.SIGTERM):
            os.kill(project.pid_of(name), signum)
            worker.wait_for_line(rf"^{name}{NODE_READY}", TIMEOUT, count=2)
        later = project.run_on_each("use")
        assert [each["count"] for each in first + later] == [1, 2, 3, 4, 5, 6]
        assert all(each["is_whole"] for each in first + later)
        assert sorted(each["index"] for each in later) == [0, 1, 2]
        assert {served_by(int(port)) for port in ports.values()} == {template_of(worker)}
        assert project.send("asks", "worker").get(TIMEOUT) is False
        for name in NODES:
            assert project.scene.celery.send_task("proj.is_held", queue=f"extra-{name}").get(TIMEOUT) is False
        assert not project.pids("atexit")
        assert worker.stop() == 0
    for event in "worker_init", "worker_ready", "cleared", "worker_shutdown", "atexit":
        assert project.pids(event) == [template_of(worker)], event
    assert len(project.pids("greeted")) == 1
    assert len(project.pids("late")) == (5 if mode == "green" else 0)  # the others get no worker_process_init
    assert not list(project.scene.folder.glob("certificate-*"))
    assert "Traceback" not in worker.output


@pytest.mark.full
def test_recycled_processes_are_forks_with_the_same_names(project: Project) -> None:
    with project.worker("--worker-max-tasks", "1"):
        old = [project.pid_of(name) for name in NODES]
        project.run_on_each("describe")
        wait_until(lambda: not any(map(is_running, old)), TIMEOUT)
        assert project.run_on_each("use") == ["old"] * 3
        assert len(project.pids("import")) == len(project.pids("worker_ready")) == 1
        assert not project.pids("worker_shutting_down")
        assert not project.pids("worker_shutdown")


@pytest.mark.full
@pytest.mark.parametrize(
    ("arguments", "extra"),
    [
        (["--worker-preload=no"], ""),
        (["-P", "gevent"], ""),
        ([], "from proj import app; app.conf.worker_pool = 'threads'"),
        ([], "from proj import app; app.conf.worker_pool_start_method = 'spawn'"),
    ],
)
def test_each_process_imports_a_project_that_is_not_for_forking(
    project: Project, arguments: list[str], extra: str
) -> None:
    project.write_extra(extra)
    with project.worker(*arguments) as worker:
        assert len(project.pids("import")) == len(project.pids("worker_init")) == 3
        assert len(set(project.pids("import"))) == len(project.pids("worker_ready")) == 3
        assert "Not preloading" not in worker.output


@pytest.mark.full
def test_a_green_task_that_only_the_import_shows_costs_one_more_import(project: Project) -> None:
    project.write_extra(load_program("preload/one_green_task"))
    with project.worker() as worker:
        pids = [project.pid_of(name) for name in NODES]
        assert project.run_on_each("green") == pids
        assert not {each["pid"] for each in project.run_on_each("describe")} & set(pids)
        assert len(project.pids("import")) == 2
        assert project.pids("worker_ready") == [template_of(worker)]
        assert worker.stop() == 0
    assert "Traceback" not in worker.output


@pytest.mark.full
@pytest.mark.parametrize("preload", [False, True])
def test_own_app_is_preloaded_only_on_request(open_scene: OpenScene, preload: bool) -> None:
    scene = open_scene("sqlite", results=True, worker={"processes": 2})
    with scene.worker(arguments=["--worker-preload"] if preload else []) as worker:
        worker.wait_for_line("all 2 worker processes are ready", TIMEOUT)
        assert [scene.outcome(each) for each in scene.send("add", 1, 2, count=50)] == [3] * 50
        assert ("Preloaded" in worker.output) == preload


@pytest.mark.full
def test_what_would_break_in_a_fork_is_named_and_keeps_working(project: Project) -> None:
    project.write_extra(load_program("preload/hazards"))
    with project.worker(*MODES["green"]) as worker:
        assert project.run_on_each("use") == [True] * 3
        assert len(project.pids("import")) == 3
        (warning,) = re.findall("Not preloading.*", worker.output)
    assert "asyncio loop" in warning


@pytest.mark.environment("mode")
@pytest.mark.full
@pytest.mark.parametrize("mode", ["default", "eventlet", "threads"])
def test_preload_insists_and_names_what_the_forks_share(project: Project, mode: str) -> None:
    project.write_extra(load_program("preload/hazards"))
    with project.worker(*MODES[mode], "--worker-preload") as worker:
        assert len(project.pids("import")) == 1
        assert project.run_on_each("is_held") == [False] * 3
        (notice,) = re.findall("do not get their own copy.*", worker.output)
    for each in "a thread in extra.refresh", "a socket on 127.0.0.1:", "a connection to", "cache.db":
        assert each in notice
    assert "this may break: an asyncio loop" in worker.output


@pytest.mark.environment("mode")
@pytest.mark.full
@pytest.mark.parametrize("mode", MODES)
def test_libraries_that_connect_at_import_reconnect(postgresql_session: Postgres, project: Project, mode: str) -> None:
    project.write_extra(load_program("preload/connections"))
    with open_sink() as sentry:
        dsn = f"http://key@127.0.0.1:{sentry.server_port}/1"
        with project.worker(*MODES[mode], DATABASE=postgresql_session.url("postgresql+psycopg2"), SENTRY=dsn):
            assert len(project.pids("import")) == 1
            results = project.run_on_each("use")
        assert len({value for result in results for value in result}) == 12
        for event, *_ in results:
            assert sum(event.encode() in body for body in sentry.bodies("/envelope")) == 1


@pytest.mark.packages
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("mode", "at_import", "imports"), [("default", "", 1), ("green", "", 1), ("eventlet", "", 1), ("green", "yes", 3)]
)
def test_grpcio_and_numpy(project: Project, mode: str, at_import: str, imports: int) -> None:
    project.write_extra(load_program("preload/with_grpcio"))
    libraries = [install(name, [name], 250.0) for name in ("grpcio", "numpy")]
    environ = {"PYTHONPATH": os.pathsep.join(map(str, [*libraries, REPOSITORY])), "AT_IMPORT": at_import}
    command = [sys.executable, PROGRAMS / "libraries/grpc_server.py", "1"]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environ) as server,
        project.worker(*MODES[mode], SERVER=f"127.0.0.1:{int(server.stdout.readline())}", **environ),
    ):
        assert len(set(project.run_on_each("use"))) == 3
        assert len(project.pids("import")) == imports
