"""A Celery project started with a ``celery worker`` command line, in which only the program name is changed."""

from __future__ import annotations

import os
import pwd
import re
import stat
from pathlib import Path

import pytest
from celery import Celery

from tests.support.greenproc import run_python
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.worker import Worker, run

PROJECT = """
import os
from celery import Celery

app = Celery("proj", broker=os.environ["PROJECT_BROKER"])
app.conf.update(worker_concurrency=4, worker_pool_restarts=True, task_default_queue="proj_queue")
"""
TASKS = load_program("celery_project_flags/tasks")


def test_celery_worker_flags_are_applied_or_reported(tmp_path: Path, rabbitmq_url: str) -> None:
    client = Celery("client", broker=rabbitmq_url, set_as_current=False)
    client.send_task("proj.note", ("before the start ",), queue="proj_queue")
    folder = tmp_path / "work"
    folder.mkdir()
    files = {"proj.py": PROJECT, "more_tasks.py": TASKS}
    flags = ["-l", "info", "-P", "prefork", "-O", "fair", "--max-memory-per-child=1000", "--purge", "--umask=077"]
    flags += ["-I", "more_tasks", "--workdir", str(folder), "--pidfile=%n.pid", "-f", "%n%I.log", "--without-gossip"]
    with Worker(tmp_path, app="proj", files=files, arguments=flags, environ={"PROJECT_BROKER": rabbitmq_url}) as worker:
        assert (folder / "worker.pid").read_text() == f"{worker.pid}\n"
        client.send_task("proj.note", ("while it runs",), queue="proj_queue")
        wait_until((folder / "notes").exists, what="the task ran")
        assert "threads, 4 slots" in worker.output and "proj_queue" in worker.output
        assert worker.stop() == 0
    assert (folder / "notes").read_text() == "while it runs"
    assert stat.S_IMODE((folder / "notes").stat().st_mode) == 0o600
    assert not (folder / "worker.pid").exists()
    log = (folder / "worker.log").read_text()
    for flag in ("-O", "-P prefork"):
        assert f"{flag} has no effect here: " in log
    assert "--purge: deleted 1 message(s) from proj_queue" in log
    assert "Tasks are acknowledged when they start" in log
    assert "tasks run at once" not in log
    assert "These Celery settings have no effect: worker_pool_restarts" in log
    assert "only to tasks in child processes" not in log


@pytest.mark.parametrize("group", ["", "1"])
def test_uid_and_gid_give_up_root_for_good(group: str) -> None:
    """Without a worker, because the other user may not be able to read this checkout."""
    user = next(each for each in map(pwd.getpwnam, ["nobody", "daemon"]) if each.pw_uid != os.getuid())
    first, second = run_python(load_program("celery_project_flags/switch_user"), user.pw_name, group).splitlines()
    assert "only root can switch users" in second
    gid = int(group or user.pw_gid)
    assert first == (f"{(user.pw_uid,) * 3} {(gid,) * 3} {[gid]}" if os.getuid() == 0 else second)


@pytest.mark.full
def test_check_config_imports_the_project_and_lists_its_settings(tmp_path: Path) -> None:
    (tmp_path / "proj.py").write_text(PROJECT.replace('os.environ["PROJECT_BROKER"]', '"amqp://u:hunter2@h"'))
    done = run(tmp_path, "-A", "proj", "check-config", "--import", "-c", "50", "-O", "fair")
    assert (done.returncode, done.stderr) == (0, "")
    assert re.search(r"broker_url +\[broker\] url = amqp://u:\*\*\*@h:5672//\n", done.stdout)
    assert re.search(r"worker_concurrency +\[worker\] concurrency: overridden \(command line\)\n", done.stdout)
    assert re.search(r"worker_pool_restarts +SIGHUP reloads", done.stdout)
    (tmp_path / "proj.py").write_text('from celery import Celery\napp = Celery("p")\napp.conf.task_time_limit = "x"\n')
    done = run(tmp_path, "check-config", "-A", "proj", "--import")
    assert done.returncode == 78 and done.stdout == ""
    assert done.stderr.startswith("task_time_limit of the Celery project: expected a duration")
