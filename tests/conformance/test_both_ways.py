"""Celery's client and our worker, our client and Celery's worker: the same cases, on every pair of broker and results.

The table of cases is tests/support/both_ways_cases.py; a row that fails is named by its test's id. The worker of a cell
serves all cases. Most are sent at once, when it has started, and looked at one by one.
"""

from __future__ import annotations

import gc
import re
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

pytest.register_assert_rewrite("tests.support.both_ways_cases")  # what its checks compare is shown when they fail

from tests.support import either_tasks
from tests.support.both_ways_cases import CASES, Case, Seen
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene

CELERY, GREENWORKER = "celery", "greenworker"
WAIT = 25.0  # seconds for one result, on a machine that other tests share
ELSEWHERE = {"TZ": "Asia/Kathmandu"}  # the worker's time zone, 5:45 from UTC: no date depends on it
PRIORITIES = (5, 0, 9, 3, 7, 0, 9, 6, 2, 5)


@dataclass
class Cell:
    """A client of one kind and a worker of the other on one scene."""

    scene: Scene
    kind: str  # of the worker
    worker: Any
    by_priority: Mapping[str, int]  # the ids of what was sent to the queue URGENT before there was a worker
    _sent: dict[str, Seen] = field(default_factory=dict)

    def send(self, case: Case, client: Any | None = None) -> Seen:
        """Send ``case``; what is known of it then."""
        client = client or client_of(self.scene, self.kind)
        options = {**case.options, **(case.when(client) if case.when else {})}
        kwargs = {**case.kwargs, **({"gate": str(self.gate(case))} if case.gated else {})}
        sent_at = time.time()
        result = client.send_task(f"shop.{case.task}", case.args, kwargs, **options)
        return Seen(result, options, sent_at, self.kind)

    def send_all(self) -> None:
        """Send those that are not to be watched on their way."""
        self._sent = {case.name: self.send(case) for case in CASES if not case.passes}

    def see(self, case: Case) -> Seen:
        """What came of ``case``, when all has come of it."""
        seen = self._watch(case) if case.passes else self._sent[case.name]
        if case.is_stored:
            seen.value = outcome(seen.result)
        if not case.is_stored:
            # Whatever would be stored is stored when a task that was sent after it has ended.
            client_of(self.scene, self.kind).send_task("shop.echo").get(timeout=WAIT)
        seen.notes = self.scene.wait_notes(case.notes, seen.result.id, timeout=WAIT)
        if retries := max((note.get("retries", 0) for note in seen.notes), default=0):
            delays = self.scene.wait_notes(retries, f"delay of {seen.result.id}", timeout=WAIT)
            seen.delays = [note["seconds"] for note in sorted(delays, key=lambda note: note["retries"])]
        if "link" in seen.options:
            seen.linked = self.scene.wait_notes(1, seen.options["link"]["options"]["task_id"], timeout=WAIT)
        return seen

    def _watch(self, case: Case) -> Seen:
        """Send it now, and let it go when it was seen in the state that it passes."""
        # Celery's rpc client does not look at its queue any more for states once it has waited for a result.
        seen = self.send(case, self.scene.new_celery() if self.kind == GREENWORKER else None)
        wait_until(
            lambda: seen.result.state == case.passes, WAIT, f"the state {case.passes}", lambda: seen.result.state
        )
        seen.passed = seen.result.info
        self.gate(case).touch()
        return seen

    def forget(self) -> None:
        """Let go of all results while there is a broker: those of Celery say goodbye to it when they are collected."""
        self._sent.clear()
        gc.collect()

    def gate(self, case: Case) -> Path:
        """The file that lets a held task go."""
        return self.scene.folder / f"{case.name} may end"

    def order_of_receipt(self) -> list[str]:
        """The ids of what came from the queue URGENT, in the order in which the worker had them."""

        def received() -> list[str]:
            ids = re.findall(r"Task shop\.echo\[([\w-]+)\] received", self.worker.output)
            return [task_id for task_id in ids if task_id in self.by_priority]

        wait_until(lambda: len(received()) == len(self.by_priority), WAIT, "all of the queue", received)
        return received()


def client_of(scene: Scene, worker: str) -> Any:
    """The client of the other kind."""
    return scene.client if worker == CELERY else scene.celery


def outcome(result: Any) -> Any:
    """What ``get`` returns, or the exception that it raises."""
    try:
        return result.get(timeout=WAIT)
    except Exception as exc:
        return exc


def cell_of(worker: str, broker: str, results: str, *marks: pytest.MarkDecorator) -> object:
    client = {CELERY: "our client", GREENWORKER: "celery's client"}[worker]
    return pytest.param((worker, broker, results), id=f"{client}, {broker} and {results}", marks=marks)


CELLS = [
    cell_of(GREENWORKER, "rabbitmq", "rpc"),
    cell_of(CELERY, "redis", "redis"),
    *(
        cell_of(worker, *place, pytest.mark.full)
        for worker, *place in (
            (GREENWORKER, "rabbitmq", "redis"),
            (GREENWORKER, "redis", "redis"),
            (CELERY, "rabbitmq", "redis"),
            (CELERY, "rabbitmq", "rpc"),
        )
    ),
]


@pytest.fixture(scope="module", params=CELLS)
def cell(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Cell]:
    kind, broker, results = request.param
    with open_module_scene(broker, results=results, **either_tasks.our_settings()) as scene:
        client, queue = client_of(scene, kind), either_tasks.URGENT
        by_priority = {
            client.send_task("shop.echo", [number], queue=queue, priority=priority).id: priority
            for number, priority in enumerate(PRIORITIES)
        }
        environ = {**ELSEWHERE, either_tasks.RETRY_DELAYS: "1"}
        if kind == CELERY:
            # prefork, for time limits are not in Celery's other pools.
            worker: Any = scene.celery_worker(CELERY, "-c", "8", pool="prefork", environ=environ)
        else:
            worker = scene.worker(environ=environ)
        with worker:
            cell = Cell(scene, kind, worker, by_priority)
            cell.send_all()
            yield cell
            cell.forget()


@pytest.mark.parametrize(
    "case", [pytest.param(case, id=case.name, marks=pytest.mark.timing if case.timed else ()) for case in CASES]
)
def test_both_ways(cell: Cell, case: Case) -> None:
    case.check(cell.see(case))


def test_priority_order(cell: Cell) -> None:
    """Highest first on RabbitMQ; on Redis lowest first, in kombu's four steps. Among equals, as they were sent."""

    def rank(priority: int) -> int:
        return priority // 3 if cell.scene.url.startswith("redis") else -priority

    sent = list(cell.by_priority)
    assert cell.order_of_receipt() == sorted(sent, key=lambda each: rank(cell.by_priority[each]))
