"""A scene for ``ordered``, whose ``sender`` knows the rule and whose ``client`` does not."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import pytest

from greenworker.broker.limits.store import SideQueue, all_side_queues
from tests.conftest import new_broker_url
from tests.support.polling import wait_until
from tests.support.scene import Scene, merged
from tests.support.task_modules import ordered_tasks
from tests.support.worker import run_in_process

APP = "tests.support.task_modules.ordered_tasks:app"
ORDERING_BROKERS = ("redis", "sqlite", "postgresql")
BY_CUSTOMER = "per argument customer"
SECTIONS = {
    **{f"limit tests.{name}": {"ordered": BY_CUSTOMER} for name in ordered_tasks.NAMES},
    "limit tests.guarded": {
        "ordered": BY_CUSTOMER,
        "fair": BY_CUSTOMER,
        "rate_limit": f"20/s {BY_CUSTOMER}",
        "pause_after": f"2 failures in 1m {BY_CUSTOMER}",
        "max_pause": "1s",
    },
    "limit tests.mixed": {
        "ordered": BY_CUSTOMER,
        "max_running": "2",
        "running_scope": "cluster",
        "rate_limit": "50/s per header region",
    },
}


class Ordered(Scene):
    def __init__(
        self, folder: Path, request: pytest.FixtureRequest, kind: str, *, results: bool = False, **sections: Any
    ) -> None:
        url = new_broker_url(kind, folder, request)
        super().__init__(folder, url, app=APP, results=results, **merged(SECTIONS, sections))
        self.sender = self._open.enter_context(ordered_tasks.make_app(settings=self.client.settings))

    def step(self, customer: str, number: int, does: str = "", task: str = "plain", options=None, **kwargs: Any) -> str:
        """Send one task, and return its id."""
        return self.sender.send_task(f"tests.{task}", (customer, number, does), kwargs, **(options or {})).id

    def steps(self, customer: str, numbers: range, task: str = "plain", **kwargs: Any) -> None:
        self.sender.bulk((f"tests.{task}", (customer, number), kwargs, {}) for number in numbers)

    def lines(self, customer: str, event: str | None = None) -> list[dict[str, Any]]:
        lines = [line for line in self.journal.lines() if line["customer"] == customer]
        return [line for line in lines if event in (None, line["event"])]

    def numbers(self, customer: str, event: str = "begin") -> list[int]:
        return [line["number"] for line in self.lines(customer, event)]

    def wait_for(self, customer: str, number: int, event: str = "done", timeout: float = 30.0) -> list[int]:
        """Wait for an event of a task. Return the numbers of the key's runs so far."""
        wait_until(lambda: number in self.numbers(customer, event), timeout, f"{customer} {number} {event}", self.log)
        return self.numbers(customer)

    def overlaps(self, customer: str) -> list[tuple[int, int]]:
        """Return the tasks that began before the one in front of them had ended."""
        pairs = itertools.pairwise(self.lines(customer))
        return [
            (first["number"], second["number"])
            for first, second in pairs
            if first["event"] == second["event"] == "begin" and first["number"] != second["number"]
        ]

    def side(self, customer: str) -> SideQueue:
        return self.sender.order_rule("tests.plain").side("celery", (customer,), {}, {})

    def listed(self) -> list[SideQueue]:
        return all_side_queues(self.sender.limits)

    def flag(self, name: str) -> Path:
        return ordered_tasks.flag(self.journal.path, name)

    def log(self) -> str:
        return "\n".join(worker.output[-3000:] for worker in self.workers)

    def command(self, *words: str) -> str:
        code, output = run_in_process(self.folder, *words, "-A", APP, "-C", str(self.folder / "client.ini"))
        assert code == 0, output
        return output
