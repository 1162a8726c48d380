"""Workers and commands on SQS, with and without predefined queues."""

from __future__ import annotations

import json
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tests.support.journal import Journal
from tests.support.monitoring.readiness import Readiness
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.moto_server import moto_server, sqs_environment
from tests.support.worker import Worker

pytestmark = pytest.mark.packages
QUEUES = ("celery", "send-mail")
NO_BROADCASTS = "cannot broadcast"
COMMANDS = {  # the exit code, and a part of the output
    "doctor": (0, NO_BROADCASTS),
    "queues": (0, "send.mail"),
    "task 1f0c4b5e": (1, NO_BROADCASTS),
    "status": (69, NO_BROADCASTS),
    "inspect active": (69, NO_BROADCASTS),
    "control revoke 1f0c4b5e": (69, NO_BROADCASTS),
    "control pause_task work": (69, NO_BROADCASTS),
    "events": (69, NO_BROADCASTS),
    "dead list": (64, "RabbitMQ, Redis, PostgreSQL or the embedded broker"),
    "failed list": (64, "RabbitMQ, Redis"),
    "call work 1": (0, ""),
    "purge --task work --force": (64, "RabbitMQ, Redis, PostgreSQL or the embedded broker"),
    "unpark": (0, "Nothing to do"),
    "beat --list": (0, "often"),
    "check-config --import": (0, ""),
    "print-config --import": (0, "sqs://"),
}


class Project:
    """The project ``sqs/named_queues``, by default under a prefix of its own."""

    def __init__(
        self, folder: Path, launcher: Sequence[str], predefined: Sequence[str] = QUEUES, *, has_prefix: bool = True
    ) -> None:
        self.folder = folder
        self.launcher = launcher
        self.journal = Journal(folder / "journal")
        self.readiness = Readiness(folder)
        options = {"PREFIX": f"{uuid.uuid4().hex[:8]}-" if has_prefix else "", "PREDEFINED": " ".join(predefined)}
        self.environ = sqs_environment(folder, {**self.journal.environ, **options, "COLUMNS": "300"})
        (folder / "project.py").write_text(load_program("sqs/named_queues"))
        self.call("create", *(predefined or QUEUES))

    def _python(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [*self.launcher, sys.executable, *arguments]
        return subprocess.run(
            command, cwd=self.folder, env=self.environ, capture_output=True, text=True, timeout=60.0, check=False
        )

    def call(self, *arguments: str) -> str:
        done = self._python("project.py", *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def command(self, line: str) -> subprocess.CompletedProcess[str]:
        return self._python("-m", "greenworker", *line.split(), "-A", "project")

    def worker(self, *arguments: str, isolation: str = "", **sections: dict[str, str]) -> Worker:
        ini = {"http": self.readiness.section, **sections}
        if isolation:
            arguments += ("--isolation", isolation)
        return Worker(
            self.folder, app="project", ini=ini, arguments=arguments, environ=self.environ, launcher=self.launcher
        )

    def wait_for(self, *labels: str) -> None:
        wait_until(lambda: {line["label"] for line in self.journal.lines()} >= set(labels), 45.0)

    def queue(self, name: str) -> dict[str, object]:
        return json.loads(self.command("queues --json").stdout)["queues"][name]


@pytest.fixture(scope="module")
def launcher(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sequence[str]]:
    with moto_server(tmp_path_factory.mktemp("moto")) as launcher:
        yield launcher


@pytest.mark.parametrize(("has_prefix", "isolation"), [(True, "green"), (True, "process"), (False, "")])
def test_tasks_and_retries_run_from_predefined_queues(tmp_path, launcher, has_prefix, isolation):
    project = Project(tmp_path, launcher, has_prefix=has_prefix)
    project.call("send", "celery", "send.mail")
    with project.worker(isolation=isolation) as worker:
        project.wait_for("celery", "send.mail")
        project.readiness.wait_for("200")
        for route in ("/status", "/fleet", "/metrics"):
            assert project.readiness.ask(route).startswith("200")
    assert "Traceback" not in worker.output
    assert len(project.journal.lines()) == 2


@pytest.mark.parametrize("isolation", ["green", "process"])
def test_the_calls_to_sqs_and_to_a_backend_on_s3_do_not_count_for_host_limits(tmp_path, launcher, isolation):
    project = Project(tmp_path, launcher)
    project.environ["BUCKET"] = project.environ["PREFIX"] + "results"
    project.call("create_bucket")
    with project.worker(isolation=isolation, **{"host *": {"rate_limit": "1/h"}}) as worker:
        project.call("send", "celery", "send.mail")
        worker.wait_for_line("succeeded", 45.0, count=2)  # after its retry was sent, and its result stored
    assert "Traceback" not in worker.output


def test_the_wait_includes_the_time_on_sqs(tmp_path, launcher):
    project = Project(tmp_path, launcher)
    before = time.time()
    project.call("send", "celery")
    after = time.time()
    with project.worker(task={"history": "1h"}):
        project.wait_for("celery")
    runs = json.loads(project.command("history --json").stdout)["runs"]
    (first,) = (run for run in runs if run["attempt"] == 1)  # its retry is sent at once, and may end before it
    assert first["wait_error"] == 1
    sent_at = first["at"] - first["runtime"] - first["waited"]
    assert before < sent_at < after + 1 + (first["at"] - after) / 2


def test_predefined_dead_letter_queue_is_found_under_the_prefix(tmp_path, launcher):
    project = Project(tmp_path, launcher, (*QUEUES, "celery-dead"))
    project.call("send_malformed")
    with project.worker():
        wait_until(lambda: project.queue("celery")["dead"] == 1, 45.0)
    done = project.command("task 1f0c4b5e")
    assert done.returncode == 1
    assert "dead letters were not searched" in done.stderr


def test_tasks_return_from_the_side_queue_of_a_limit(tmp_path, launcher, redis_url, request):
    """The limit store must be in moto's network namespace."""
    store = subprocess.Popen([*launcher, "redis-server", "--bind", "127.0.0.1", "--save", ""], cwd=tmp_path)
    request.addfinalizer(store.wait)
    request.addfinalizer(store.kill)
    project = Project(tmp_path, launcher, ())
    project.call("send", *["celery"] * 20)
    sections = {"limit work": {"max_running": "1"}, "results": {"url": "redis://127.0.0.1:6379/0"}}
    with project.worker(**sections) as worker:
        wait_until(lambda: len(project.journal.lines()) == 20, 60.0, "all have run", lambda: worker.output)
        assert "side" in project.call("names")
    assert "Traceback" not in worker.output


def test_reload_replaces_the_worker(tmp_path, launcher):
    project = Project(tmp_path, launcher)
    with project.worker() as worker:
        done = project.command(f"reload {worker.pid}")
        assert done.returncode == 0, done.stderr
        worker.wait_for_line(r"^worker@\S+ ready", count=2)
        project.call("send", "send.mail")
        project.wait_for("send.mail")


def test_missing_queue_fails_readiness_while_the_others_are_served(tmp_path, launcher):
    project = Project(tmp_path, launcher)
    with project.worker() as worker:
        project.call("delete", "send-mail")
        project.readiness.wait_for("it cannot consume queue send.mail")
        project.call("send", "celery")
        project.wait_for("celery")
        assert project.readiness.ask().startswith("503")
        refused = project.command("call work 1 --queue send.mail")
        assert (refused.returncode, "Traceback" in refused.stderr) == (69, False)
        project.call("create", "send-mail")
        project.readiness.wait_for("200 ok")
    assert worker.output.count("Cannot consume queue send.mail") == 1


@pytest.mark.parametrize("predefined", [QUEUES, ()], ids=["predefined", "created"])
def test_each_command_works_or_says_why_not_and_creates_no_queue(tmp_path, launcher, predefined):
    project = Project(tmp_path, launcher, predefined)
    wrong = []
    for line, (code, text) in COMMANDS.items():
        done = project.command(line)
        output = done.stdout + done.stderr
        print(f"$ {line}: {done.returncode}\n{output[-1500:]}")
        if done.returncode != code or text not in output or "Traceback" in output:
            wrong.append(line)
    assert wrong == []
    assert sorted(project.call("names").split()) == sorted(QUEUES)


def test_queues_counts_and_purge_deletes(tmp_path, launcher):
    project = Project(tmp_path, launcher)
    project.call("send", *["send.mail"] * 3)
    queue = project.queue("send.mail")
    assert (queue["depth"], queue["consumers"]) == (3, None)
    assert "3 task(s) wait in send.mail" in project.command("doctor").stdout
    assert "send.mail: 3 messages deleted" in project.command("purge --force").stdout
    assert project.queue("send.mail")["depth"] == 0


def test_call_to_a_queue_that_is_not_predefined_says_so(tmp_path, launcher):
    done = Project(tmp_path, launcher).command("call work 1 --queue other")
    assert done.returncode == 69
    assert "predefined_queues" in done.stderr


@pytest.mark.parametrize("processes", [1, 2])
def test_one_process_of_a_worker_runs_beat(tmp_path, launcher, processes):
    project = Project(tmp_path, launcher)
    with project.worker("-B", "--processes", str(processes)) as worker:
        worker.wait_for_line(r"^worker\S+ ready", count=processes)
        project.wait_for("beat")
    assert worker.output.count("Run only one") == 1


def test_beat_command_sends_without_a_lease(tmp_path, launcher):
    project = Project(tmp_path, launcher)
    command = [*launcher, sys.executable, "-m", "greenworker", "beat", "-A", "project"]
    beat = subprocess.Popen(command, cwd=tmp_path, env=project.environ, stderr=subprocess.PIPE, text=True)
    try:
        wait_until(lambda: project.queue("celery")["depth"], 45.0)
    finally:
        beat.terminate()
        _, log = beat.communicate(timeout=30.0)
    assert beat.returncode == 0
    assert "Run only one" in log
