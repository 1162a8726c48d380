"""A scene whose INI file has limits of every kind for the tasks of ``service_tasks``."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from greenworker.app.remote.survey import Survey, survey
from tests.conftest import new_broker_url
from tests.support.polling import wait_until
from tests.support.scene import Scene
from tests.support.scheduling.limits import Line
from tests.support.task_modules.service_tasks import down_file
from tests.support.worker import run_in_process

MODULE = "tests.support.task_modules.service_tasks"
HTTP_ERRORS = {
    "requests": "requests.HTTPError",
    "httpx": "httpx.HTTPStatusError",
    "urllib": "urllib.error.HTTPError",
    "aiohttp": "aiohttp.ClientResponseError",
    "botocore": "botocore.exceptions.ClientError",
    "openai": "openai.RateLimitError",
    "stripe": "stripe.RateLimitError",
}
SECTIONS: dict[str, dict[str, object]] = {
    "task tests.retry.*": {"autoretry_for": "KeyError, OSError", "max_retries": 2, "default_retry_delay": "0s"},
    "task tests.time.*": {"time_limit": "300ms"},
    "limit tests.running.*": {"max_running": "2 per argument account"},
    "limit tests.shared.*": {"shared": "yes", "max_running": "2 per argument account"},
    "limit tests.rate.*": {"shared": "yes", "rate_limit": "1/h per argument account", "burst": 3},
    "limit tests.burst.*": {"shared": "yes", "rate_limit": "1/h", "burst": 3},
    "limit tests.pause.*": {"pause_after": "4 failures in 1m per argument account", "max_pause": "1s"},
    "limit tests.wait.*": {"pause_after": "9 failures in 1m per argument account", "pause_on": "KeyError"},
    "task tests.wait.other": {"autoretry_for": "Exception", "default_retry_delay": "0s"},
    "limit tests.handling": {
        "pause_after": "1 failures in 1m per argument account",
        "pause_on": ", ".join(error for library, error in HTTP_ERRORS.items() if find_spec(library)),
    },
    "limit tests.all.*": {
        "rate_limit": "20/s per argument account",
        "max_running": "2 per argument account",
        "pause_after": "2 failures in 1m per argument account",
        "max_pause": "1s",
    },
    "task tests.all.*": {"autoretry_for": "OSError", "max_retries": 20, "default_retry_delay": "0s"},
    "task tests.hosts.*": {"autoretry_for": "OSError", "max_retries": 20, "default_retry_delay": "0s"},
    "limit tests.hosts.*": {
        "rate_limit": "50/s per host of argument url",
        "max_running": "2 per host of argument url",
        "pause_after": "2 failures in 1m per host of argument url",
        "max_pause": "1s",
    },
    "limit tests.mixed.*": {
        "rate_limit": "20/s per header region",
        "max_running": "2",
        "pause_after": "2 failures in 1m per argument account",
    },
}


class Services(Scene):
    """A scene whose workers have the tasks of ``service_tasks``. Each test uses accounts of its own."""

    def send(self, task: str, *args: Any, count: int = 1, **options: Any) -> list[str]:
        return super().send(f"tests.{task}", *args, count=count, **options)

    def lines(self, account: str, **what: Any) -> list[Line]:
        what["account"] = account
        return [line for line in self.journal.lines() if all(line.get(key) == value for key, value in what.items())]

    def starts(self, account: str) -> list[float]:
        return sorted(line["at"] for line in self.lines(account, begins=True))

    def ended(self, account: str, count: int, timeout: float = 30.0, **what: Any) -> list[Line]:
        """Wait until ``count`` runs have ended, and return their lines."""
        wait_until(lambda: len(self.lines(account, begins=False, **what)) >= count, timeout, f"{count} runs", self.log)
        return self.lines(account, begins=False, **what)

    def pass_through(self) -> None:
        """Run a task without limits, to be sure that the worker has handled all earlier messages."""
        account = uuid4().hex
        self.send("free.other", account, 0.3)
        self.ended(account, 1)

    def survey(self) -> Survey:
        return survey(self.client, ["celery"], nodes=False)

    def set_aside(self, kind: str) -> int:
        return sum(self.waiting(side.name) for side in self.survey().side_queues if f".{kind}." in side.task)

    def down(self, account: str) -> Path:
        return down_file(self.journal.path, account)

    def log(self) -> str:
        return "\n".join(worker.output[-3000:] for worker in self.workers)

    def command(self, *words: str) -> str:
        code, output = run_in_process(self.folder, *words, "-C", str(self.folder / "client.ini"))
        assert code in {0, 1}
        return output


def open_services(
    folder: Path, request: pytest.FixtureRequest, broker: str, app: str = "celery", **sections: Any
) -> Services:
    url = new_broker_url(broker, folder, request)
    results = new_broker_url("redis", folder, request) if broker == "rabbitmq" else False
    return Services(folder, url, app=f"{MODULE}:{app}", results=results, **sections)
