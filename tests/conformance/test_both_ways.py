"""Celery's client with our worker, and our client with Celery's worker, on every pair of broker and result backend.

The cases are in tests/support/celery_compat/both_ways_cases.py, and each test's id names its row. One worker per cell
serves all cases. Most are sent together when it has started, and checked one by one.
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

# So that its failed asserts show their operands
pytest.register_assert_rewrite("tests.support.celery_compat.both_ways_cases")

from tests.support.celery_compat import either_tasks
from tests.support.celery_compat.both_ways_cases import CASES, Case, Seen
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene

CELERY, GREENWORKER = "celery", "greenworker"
WAIT = 25.0  # seconds for one result, on a machine that other tests share
ELSEWHERE = {"TZ": "Asia/Kathmandu"}  # the worker's time zone, UTC+5:45, which must not affect any date
PRIORITIES = (5, 0, 9, 3, 7, 0, 9, 6, 2, 5)


@dataclass
class Cell:
    """A client of one kind and a worker of the other, in one scene."""

    scene: Scene
    kind: str  # of the worker
    worker: Any
    by_priority: Mapping[str, int]  # ids sent to the queue URGENT before the worker started
    _sent: dict[str, Seen] = field(default_factory=dict)

    def send(self, case: Case, client: Any | None = None) -> Seen:
        """Send ``case``, and return what the client knows about it so far."""
        client = client or client_of(self.scene, self.kind)
        options = {**case.options, **(case.when(client) if case.when else {})}
        kwargs = {**case.kwargs, **({"gate": str(self.gate(case))} if case.gated else {})}
        sent_at = time.time()
        result = client.send_task(f"shop.{case.task}", case.args, kwargs, **options)
        return Seen(result, options, sent_at, self.kind)

    def send_all(self) -> None:
        """Send the cases that have no intermediate state to observe."""
        self._sent = {case.name: self.send(case) for case in CASES if not case.passes}

    def see(self, case: Case) -> Seen:
        """Wait until ``case`` has finished, and return its observed effects."""
        seen = self._watch(case) if case.passes else self._sent[case.name]
        if case.is_stored:
            seen.value = outcome(seen.result)
        if not case.is_stored:
            # Once a task that was sent later has finished, any result of this one would have been stored.
            client_of(self.scene, self.kind).send_task("shop.echo").get(timeout=WAIT)
        seen.notes = self.scene.wait_notes(case.notes, seen.result.id, timeout=WAIT)
        if retries := max((note.get("retries", 0) for note in seen.notes), default=0):
            delays = self.scene.wait_notes(retries, f"delay of {seen.result.id}", timeout=WAIT)
            seen.delays = [note["seconds"] for note in sorted(delays, key=lambda note: note["retries"])]
        if "link" in seen.options:
            seen.linked = self.scene.wait_notes(1, seen.options["link"]["options"]["task_id"], timeout=WAIT)
        return seen

    def _watch(self, case: Case) -> Seen:
        """Send the case now, and release its task once its intermediate state has been observed."""
        # Once Celery's rpc client has waited for a result, it no longer polls its queue for states.
        seen = self.send(case, self.scene.new_celery() if self.kind == GREENWORKER else None)
        wait_until(
            lambda: seen.result.state == case.passes, WAIT, f"the state {case.passes}", lambda: seen.result.state
        )
        seen.passed = seen.result.info
        self.gate(case).touch()
        return seen

    def forget(self) -> None:
        """Drop all results while the broker is up: Celery's unsubscribe when they are garbage-collected."""
        self._sent.clear()
        gc.collect()

    def gate(self, case: Case) -> Path:
        """Return the file that releases a blocked task."""
        return self.scene.folder / f"{case.name} may end"

    def order_of_receipt(self) -> list[str]:
        """Return the ids from the queue URGENT, in the order in which the worker received them."""

        def received() -> list[str]:
            ids = re.findall(r"Task shop\.echo\[([\w-]+)\] received", self.worker.output)
            return [task_id for task_id in ids if task_id in self.by_priority]

        wait_until(lambda: len(received()) == len(self.by_priority), WAIT, "all of the queue", received)
        return received()


def client_of(scene: Scene, worker: str) -> Any:
    """Return a client of the other kind."""
    return scene.client if worker == CELERY else scene.celery


def outcome(result: Any) -> Any:
    """Return the value of ``get``, or the exception that it raises."""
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
            # prefork, because Celery's other pools have no time limits.
            worker: Any = scene.celery_worker(CELERY, "-c", "8", pool="prefork", environ=environ)
        else:
            worker = scene.worker(environ=environ)
        with worker:
            cell = Cell(scene, kind, worker, by_priority)
            cell.send_all()
            yield cell
            cell.forget()


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_celery_and_greenworker_interoperate(cell: Cell, case: Case) -> None:
    case.check(cell.see(case))


def test_priority_order(cell: Cell) -> None:
    """Highest first on RabbitMQ; on Redis lowest first, in kombu's four steps. Equal priorities are FIFO."""

    def rank(priority: int) -> int:
        return priority // 3 if cell.scene.url.startswith("redis") else -priority

    sent = list(cell.by_priority)
    assert cell.order_of_receipt() == sorted(sent, key=lambda each: rank(cell.by_priority[each]))
