"""A deployment of a Celery project whose tasks wait in side queues."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from greenworker.app.remote.survey import QueueReport, survey
from greenworker.errors import EXIT_OK
from tests.conftest import new_broker_url
from tests.support.polling import wait_until
from tests.support.scene import Scene
from tests.support.servers.redis_server import client
from tests.support.worker import Worker, run_in_process

TASK, PATTERN = "tests.rate.plain", "tests.rate.*"
HOURLY = {"rate_limit": "1/h per argument account", "rate_scope": "cluster"}
FAST = {"rate_limit": "500/s per argument account"}


class LimitedScene(Scene):
    """On RabbitMQ, its limit store is a Redis of its own."""

    def __init__(self, folder: Path, request: pytest.FixtureRequest, kind: str, url: str = "") -> None:
        """``kind`` is as in ``new_broker_url``."""
        url = url or new_broker_url(kind, folder, request)
        self.has_separate_store = url.startswith("amqp")
        results = self.has_separate_store and new_broker_url("redis", folder, request)
        queue = {"queue celery": {"type": "quorum"}} if kind == "quorum" else {}
        super().__init__(folder, url, app="tests.support.task_modules.service_tasks:celery", results=results, **queue)

    def start_with(self, limit: dict[str, str], **options: Any) -> Worker:
        """Start a worker with a new name, and with ``limit`` as the section of TASK."""
        section = {f"limit {PATTERN}": limit} if limit else {}
        return self.start(f"worker{len(self.workers)}", **section, **options)[0]

    def hold(self, count: int, *, paused: int = 0, **options: Any) -> Worker:
        """Start a worker that runs one task, and leaves ``count`` more in a side queue, beside the ``paused``."""
        worker = self.start_with(HOURLY, **options)
        self.send(TASK, "held", count=count + 1)
        self.wait_finished(1)
        self.wait_delayed(count + paused)
        return worker

    def control(self, command: str, *args: Any) -> None:
        nodes = sum(worker.alive for worker in self.workers)
        replies = getattr(self.client.control, command)(*args, reply=True, limit=nodes, timeout=20.0)
        assert [list(answer) for reply in replies for answer in reply.values()] == [["ok"]] * nodes, replies

    def command(self, *words: str) -> str:
        code, output = run_in_process(self.folder, *words, "-C", str(self.folder / "client.ini"))
        assert code == EXIT_OK
        return output

    def empty_limit_store(self) -> None:
        with client(self.results_url) as redis:
            redis.flushdb()

    def report(self) -> QueueReport:
        return survey(self.client, ["celery"], nodes=False).queues[0]

    def counted(self) -> int:
        """Return the number of tasks that ``greenworker queues`` shows as waiting or delayed, as paused ones are."""
        shown = json.loads(self.command("queues", "--json", "-Q", "celery", "-t", "0.1"))
        return (shown["queues"]["celery"]["depth"] or 0) + shown["delayed"]

    def finished(self) -> int:
        return sum(not line["begins"] for line in self.journal.lines())

    def wait_finished(self, count: int, timeout: float = 60.0) -> None:
        wait_until(lambda: self.finished() == count, timeout, f"{count} runs", self.state)

    def wait_delayed(self, count: int) -> None:
        wait_until(lambda: self.report().delayed == count, 60.0, f"{count} in side queues", self.state)

    def state(self) -> str:
        logs = "\n".join(worker.output[-1_500:] for worker in self.workers[-2:])
        return f"{self.finished()} finished; {self.report()}\n{logs}"
