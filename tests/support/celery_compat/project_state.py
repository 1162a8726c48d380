"""The client of a Celery project whose tasks keep state in their process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from celery import Celery

from tests.support.celery_compat.celery_client import celery_client
from tests.support.polling import wait_until

TIMEOUT = 30.0


@dataclass
class Project:
    client: Celery
    folder: Path
    worker: Any

    def run(self, task: str, *args: Any) -> Any:
        return self.client.send_task(task, args).get(TIMEOUT)

    def wait_for(self, *names: str) -> None:
        wait_until(lambda: all((self.folder / name).exists() for name in names), TIMEOUT, f"the files {names}")


@contextmanager
def open_client(url: str) -> Iterator[Celery]:
    with celery_client(url, url, broker_pool_limit=3) as client:
        try:
            yield client
        finally:  # otherwise results unsubscribe when they are collected, perhaps after the server has stopped
            client.backend.result_consumer.subscribed_to.clear()
