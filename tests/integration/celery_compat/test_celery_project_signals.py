"""A Celery project gets the same signals, remote control commands and log lines as under Celery's worker."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import pytest
from celery import Celery

from greenworker.errors import EXIT_CONFIG
from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.polling import wait_until
from tests.support.tiers import quick_only
from tests.support.worker import Worker

PROJECT = "tests.support.projects.signalled"
QUEUE = "signalled"
# The order under Celery 5.7's prefork pool, which the full tier verifies. Heartbeats and tasks come in between.
ORDER = [
    "import_modules",
    "celeryd_init",
    "worker_init",
    "after_setup_logger",
    "after_setup_task_logger",
    "celeryd_after_setup",
    "worker_process_init",
    "worker_ready",
    "worker_shutting_down",
    "worker_process_shutdown",
    "worker_shutdown",
]


class Record:
    """What the project recorded during one run of a worker that received tasks, bad messages and commands."""

    def __init__(self, path: Path, *, is_green: bool) -> None:
        self._path = path
        self.is_green = is_green
        self.replies: list[Any] = []
        self.log = ""

    def lines(self) -> list[dict[str, Any]]:
        """Return everything recorded so far, in order."""
        return [json.loads(line) for line in self._path.read_text().splitlines()] if self._path.exists() else []

    def of(self, what: str) -> list[dict[str, Any]]:
        """Return the records of one signal."""
        return [line for line in self.lines() if line["what"] == what]

    def texts(self) -> set[str]:
        """Return the arguments that the tasks were called with."""
        return {line["text"] for line in self.of("task")}


def work(record: Record, url: str, name: str) -> None:
    """Make the worker ``name`` do everything that sends a signal."""
    with Celery("client", broker=url, backend=url) as client:
        for text, queue in (("sent", QUEUE), ("to the queue of a receiver", f"{QUEUE}.own")):
            client.send_task(f"{PROJECT}.whoami", [text], queue=queue)
        client.send_task(f"{PROJECT}.catches_signals", queue=QUEUE).get(timeout=15)
        client.send_task("no.such.task", ["x"], queue=QUEUE)
        with client.connection() as connection:
            connection.Producer().publish({"no": "task"}, routing_key=QUEUE, exchange="")
            connection.Producer().publish({"an": "event"}, routing_key=f"{QUEUE}.events", exchange="")
        for command, arguments in (("add_to_n", {"n": 4}), ("threads", {}), ("old_threads", {})):
            record.replies += client.control.broadcast(
                command, arguments=arguments, destination=[name], reply=True, limit=1, timeout=10
            )
    wanted = {"from worker_ready", "sent", "to the queue of a receiver"}
    wait_until(lambda: record.texts() == wanted, what=f"tasks {wanted}", state=record.texts)
    wait_until(
        lambda: all(map(record.of, ("task_unknown", "task_rejected", "heartbeat_sent"))), what="the other signals"
    )


@pytest.fixture(scope="module", params=quick_only(["green", "default", "celery"], "green"))
def record(
    request: pytest.FixtureRequest, redis_module_url: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Record]:
    folder = tmp_path_factory.mktemp("signals")
    record = Record(folder / "journal", is_green=request.param == "green")
    url = redis_module_url
    environ = {
        "PROJECT_BROKER": url,
        "PROJECT_BACKEND": url,
        "PROJECT_QUEUE": QUEUE,
        "PROJECT_JOURNAL": f"{folder}/journal",
    }
    worker: AbstractContextManager[Worker | CeleryWorker]
    if request.param == "celery":
        worker = CeleryWorker(folder, PROJECT, environ, ["-n", "worker@%h", "-c", "1"], pool="prefork")
    else:
        ini = {"cluster": {"heartbeat_interval": "0.2s"}, "log": {"format": "text"}, "worker": {"queues": QUEUE}}
        arguments = ["--thread-safe"] if record.is_green else ["-c", "1"]
        worker = Worker(folder, app=PROJECT, ini=ini, environ=environ, arguments=arguments)
    with worker as running:
        work(record, url, f"worker@{os.uname().nodename}")
    record.log = running.output
    yield record


def test_signals_are_sent_in_celery_order(record: Record) -> None:
    lines = record.lines()
    order = [line["what"] for line in lines if line["what"] in ORDER]
    assert order == ORDER
    ready = next(number for number, line in enumerate(lines) if line["what"] == "worker_ready")
    assert all(line["what"] != "task" for line in lines[:ready]), "a task ran before worker_ready"


def test_receivers_get_celery_senders_and_arguments(record: Record) -> None:
    """The arguments have the same names as in Celery."""
    name = f"worker@{os.uname().nodename}"
    found = {line["what"]: line for line in record.lines()}
    arguments = {what: line["arguments"] for what, line in found.items() if line.get("arguments")}
    assert arguments == {
        "celeryd_init": ["conf", "instance", "options"],
        "after_setup_logger": ["colorize", "format", "logfile", "logger", "loglevel"],
        "after_setup_task_logger": ["colorize", "format", "logfile", "logger", "loglevel"],
        "celeryd_after_setup": ["conf", "instance"],
        "task_received": ["request"],
        "task_unknown": ["exc", "id", "message", "name"],
        "task_rejected": ["exc", "message"],
        "worker_shutting_down": ["exitcode", "how", "sig"],
        "worker_process_shutdown": ["exitcode", "pid"],
    }
    for what in ("celeryd_init", "celeryd_after_setup", "worker_init", "worker_shutting_down", "worker_shutdown"):
        assert found[what]["sender"] == name
    assert found["celeryd_init"]["app"]
    assert found["celeryd_init"]["hostname"]
    assert found["worker_init"]["concurrency"] > 0
    assert found["worker_ready"]["worker"] == found["worker_ready"]["hostname"] == name
    assert found["task_unknown"]["payload"][0] == ["x"]
    assert found["task_rejected"]["payload"] == {"no": "task"}
    assert (found["after_setup_task_logger"]["handlers"], found["after_setup_task_logger"]["propagate"]) == (1, False)


def test_changes_made_by_receivers_take_effect(record: Record) -> None:
    """They change a setting in celeryd_init, add a queue in celeryd_after_setup and a receiver in worker_ready."""
    assert all(line["track_started"] for line in record.of("task"))
    assert "to the queue of a receiver" in record.texts()
    received = [line["task"].rpartition(".")[2] for line in record.of("task_received")]
    assert sorted(received) == ["catches_signals", "whoami", "whoami", "whoami"]
    assert all(line["same id"] and line["host"].startswith("worker@") for line in record.of("task_received"))


def test_custom_control_commands_are_answered(record: Record) -> None:
    name = f"worker@{os.uname().nodename}"
    threads = {name: {"threads": True}}
    assert record.replies == [{name: {"ok": [5, True, name, name, [1, 2]]}}, threads, threads]


def test_custom_boot_steps_run(record: Record) -> None:
    """One step runs a timer until the worker stops, one consumes non-task messages, and one receives a signal."""
    assert record.of("alive")[0]["host"].startswith("worker@")
    assert [line["body"] for line in record.of("other message")] == [{"an": "event"}]
    assert len(record.of("success seen by a step")) == len(record.of("task_received"))
    assert len(record.of("called by the hub")) == 1
    what = [line["what"] for line in record.lines()]
    assert what.index("worker_ready") < what.index("step stopped") < what.index("worker_shutdown")
    assert "alive" not in what[what.index("step stopped") :]


@pytest.mark.full
def test_boot_step_that_needs_celery_internals_is_named_in_error(redis_url: str, tmp_path: Path) -> None:
    names = ("PROJECT_BROKER", "PROJECT_BACKEND", "PROJECT_QUEUE", "PROJECT_JOURNAL", "PROJECT_NEEDS_CELERY")
    environ = dict(zip(names, (redis_url, redis_url, QUEUE, str(tmp_path / "journal"), "yes"), strict=True))
    worker = Worker(tmp_path, app=PROJECT, environ=environ)
    worker.launch()
    assert worker.wait() == EXIT_CONFIG
    assert re.search(r"step \S+NeedsCelery .*could not start at line .*AttributeError: .*'autoscaler'", worker.output)
    assert "Traceback" not in worker.output


def test_each_line_is_logged_once(record: Record) -> None:
    """Covers the tasks' own loggers, and the "received" and "succeeded" lines."""
    for line in ("I am sent", r"whoami\[\S+\] received", r"whoami\[\S+\] succeeded"):
        count = 1 if line == "I am sent" else 3
        assert len(re.findall(line, record.log)) == count, line


def test_task_sigterm_handler_cannot_prevent_shutdown(record: Record) -> None:
    """A task replaced the SIGTERM handler twice. The worker still exits on TERM, and warns once if it ran green."""
    assert record.of("worker_shutdown")
    warnings = re.findall(r"Task \S+catches_signals tried to handle SIGTERM", record.log)
    assert len(warnings) == (1 if record.is_green else 0)
