"""Standalone beat processes, and helpers to read the messages they sent."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any, Self

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import open_any
from tests.support.worker import Worker

BROKERS = ("sqlite", "redis", "rabbitmq", "postgresql")
LEADS = "this node sends the periodic tasks"
STANDS_BY = "another node sends the periodic tasks"


def broker_url(broker: str, folder: Path, request: pytest.FixtureRequest) -> str:
    """Return the URL of a broker of that kind that no other test uses."""
    return f"sqlite:///{folder}/state/broker.db" if broker == "sqlite" else request.getfixturevalue(f"{broker}_url")


class BeatNode(Worker):
    """A ``greenworker beat`` process, started and stopped like a ``Worker``."""

    def __init__(self, folder: Path, **arguments: Any) -> None:
        super().__init__(folder, **arguments)
        self._command[self._command.index("worker")] = "beat"

    def start(self) -> Self:
        """Start the process and wait until it is either the leader or on standby."""
        self.launch()
        self.wait_for_line(f"{LEADS}|{STANDS_BY}")
        return self

    @property
    def leads(self) -> bool:
        """Whether it has ever acquired the lease."""
        return LEADS in self.output


def take_ids(url: str, queue: str = "celery") -> list[str]:
    """Drain the queue and return the task ids, in order."""
    return [headers["id"] for headers in take_headers(url, queue)]


def take_headers(url: str, queue: str = "celery") -> list[Mapping[str, Any]]:
    """Drain the queue and return the headers of its messages, in order."""
    connection = open_any([url], ConnectionOptions())
    try:
        channel = connection.channel()
        found = []
        while (message := channel.basic_get(queue, no_ack=True)) is not None:
            found.append(message.headers if hasattr(message, "headers") else message["headers"])
        return found
    finally:
        connection.release()


def is_whole(ids: Sequence[str], every: int = 1) -> bool:
    """Return whether ``ids`` cover every due time from the first to the last, once each and in order."""
    times = [datetime.fromisoformat(each.partition(":")[2]) for each in ids]
    return len(times) > 1 and all(later - earlier == timedelta(seconds=every) for earlier, later in pairwise(times))
