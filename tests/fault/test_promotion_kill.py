"""A worker is killed under load just as a task name goes green: at the first start, and again after a deploy.

The deploy makes one of two green task names unsafe for green threads.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable

import pytest

from tests.support.celery_compat.promotion import causes_of
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.reliability.trial import STALL, Tally
from tests.support.scene import OpenScene, Scene, node
from tests.support.worker import Worker

NOTIFY, BILL = NAMES = ("billing.notify", "billing.bill")
SOURCE = load_program("promotion_kill/billing")
UNSAFE_EDIT = SOURCE.replace("Account()  # a later release uses the global one", "account")
BACKLOG = 20  # unfinished tasks of each name
# A task that runs at both kills is no poison message. The short lease only saves the test's time.
SETTINGS = {"broker": {"lease_timeout": "2s"}, "task": {"max_crashes": 5}, "log": {"level": "INFO"}}


class Drill:
    """Workers that share nothing but the broker, and a steady backlog for them."""

    def __init__(self, scene: Scene) -> None:
        self.scene = scene
        self.tally = Tally(scene.journal.path)
        self.customers: dict[str, str] = {}  # by task id
        self._sent: dict[str, set[str]] = {name: set() for name in NAMES}

    def worker(self, name: str, source: str) -> Worker:
        files = {"billing.py": source}
        environ = {"BROKER": self.scene.url, "BACKEND": self.scene.results_url, **self.scene.journal.environ}
        return Worker(self.scene.folder / name, app="billing", ini=SETTINGS, files=files, environ=environ, name=name)

    def refill(self) -> None:
        for name, sent in self._sent.items():
            unfinished = sent - self.tally.refresh().ended.keys()
            customers = [uuid.uuid4().hex for _ in range(BACKLOG - len(unfinished))]
            ids = self.scene.send_each(name, [[customer] for customer in customers])
            self.customers.update(zip(ids, customers, strict=True))
            sent.update(ids)

    def load_until(self, condition: Callable[[], object], what: str) -> None:
        def refill_and_check() -> object:
            self.refill()
            return condition()

        wait_until(refill_and_check, 90.0, what, lambda: causes_of(self.scene, NAMES))

    def places(self, worker: Worker, name: str) -> list[str]:
        """Return where the worker has begun each run of a task name, in order."""
        lines = [line for line in self.tally.refresh().lines if line["worker"] == node(worker.name)]
        pids = [line["pid"] for line in lines if (line["task"], line["event"]) == (name, "begin")]
        return ["green" if pid == worker.pid else "child" for pid in pids]

    def kill_as_it_goes_green(self, worker: Worker) -> None:
        """Kill the worker and its children once a few tasks have begun green, which must follow runs in children."""
        self.load_until(lambda: self.places(worker, NOTIFY).count("green") >= 3, "a task name goes green")
        worker.kill()
        lines = [line for line in self.tally.refresh().lines if line["worker"] == node(worker.name)]
        for pid in {line["pid"] for line in lines}:
            self.tally.note_fault(pid, lines[-1]["at"], lines[-1]["at"])
        assert self.places(worker, NOTIFY)[:5] == ["child"] * 5


@pytest.mark.full
@pytest.mark.timeout(480)
@pytest.mark.parametrize("broker", ["rabbitmq", "redis"])
def test_no_task_is_lost_or_wrong(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker, results="redis")
    drill = Drill(scene)
    with drill.worker("first", SOURCE) as first:
        drill.kill_as_it_goes_green(first)
    with drill.worker("restarted", SOURCE) as restarted:
        drill.load_until(lambda: all("green" in drill.places(restarted, name) for name in NAMES), "both are green")
        assert restarted.stop() == 0

    drill.refill()
    with drill.worker("deployed", UNSAFE_EDIT) as deployed:
        for name in NAMES:
            deployed.wait_for_line(f"Task {name} stays in child processes: billing has changed")
        drill.kill_as_it_goes_green(deployed)
    with drill.worker("last", UNSAFE_EDIT) as last:
        drill.load_until(lambda: "green" in drill.places(last, NOTIFY), "the safe task name is green")
        drill.load_until(lambda: causes_of(scene, NAMES)[BILL] == "shares", "the unsafe task name is barred")
        results = {each: scene.client.AsyncResult(each).get(timeout=60) for each in drill.customers}
        assert last.stop() == 0

    assert results == drill.customers
    ends = [line for line in drill.tally.refresh().lines if line["event"] == "end"]
    assert [line for line in ends if line["key"] != drill.customers[line["id"]]] == []
    assert {*drill.places(deployed, BILL), *drill.places(last, BILL)} == {"child"}
    repeated = {each for each, count in drill.tally.begun.items() if count > 1}
    assert repeated, "the kills have interrupted no task"
    assert repeated <= drill.tally.in_flight(STALL)
    wait_until(lambda: scene.waiting() == scene.held() == 0, what="every message is acked")
