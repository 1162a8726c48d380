"""The same tasks produce the same events on a real Celery worker and on ours, as seen by Celery's own receiver."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import celery
import pytest

from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.celery_compat.event_receiver import EventReceiver
from tests.support.scene import OpenScene
from tests.support.worker import Worker

PAST = datetime.now(UTC) - timedelta(hours=1)
OF_TASKS = ("sent", "received", "started", "succeeded", "failed", "retried", "revoked", "rejected")
OF_WORKERS = ("worker-online", "worker-heartbeat", "worker-offline")
STRANGER = "shop.missing"


def send_all(url: str) -> dict[str, str]:
    """Send each task, and return the ids by case name."""
    with celery.Celery("client", broker=url, set_as_current=False) as client:
        return {
            "adds": client.send_task("shop.add", [1], {"y": 2}).id,
            "fails": client.send_task("shop.breaks").id,
            "retried": client.send_task("shop.flaky").id,
            "rejects": client.send_task("shop.asks", ["reject"]).id,
            "ignored": client.send_task("shop.asks", ["ignore"]).id,
            "sends": client.send_task("shop.sends").id,
            "tells": client.send_task("shop.tells").id,
            "expired": client.send_task("shop.add", [5], expires=PAST).id,
            "stranger": client.send_task(STRANGER).id,
        }


@dataclass
class Run:
    """The events of one worker, from startup to shutdown."""

    heard: EventReceiver
    ids: dict[str, str]

    def about(self, which: str) -> list[dict[str, Any]]:
        """Return the events of one task."""
        return [event for event in self.heard.events if event.get("uuid") == self.ids[which]]

    def shown(self, which: str) -> dict[str, Any]:
        """Return what a monitor shows for one task, except for times and traceback locations."""
        task = self.heard.state.tasks[self.ids[which]]
        return {"state": task.state, **task.info(("name", "args", "kwargs", "retries", "result", "exception"))}


def heard(url: str, worker: CeleryWorker | Worker) -> Run:
    with EventReceiver(url) as receiver:
        with worker:
            ids = send_all(url)
            for kind, count in {"succeeded": 5, "failed": 3, "retried": 1, "revoked": 1, "rejected": 1}.items():
                receiver.wait_for(f"task-{kind}", count)
            receiver.wait_for("worker-heartbeat")
        receiver.wait_for("worker-offline")
    return Run(receiver, ids)


@pytest.fixture(scope="module")
def celerys(open_module_scene: OpenScene) -> Run:
    """A Celery worker's events."""
    scene = open_module_scene("redis")
    return heard(scene.url, scene.celery_worker("celery", "-E", "--heartbeat-interval", "1", task_acks_late=True))


@pytest.fixture(scope="module", params=["rabbitmq", "redis"])
def ours(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Run:
    """Our worker's events, on each broker."""
    events, cluster = {"tasks": "yes", "sent": "yes"}, {"heartbeat_interval": "1s"}
    scene = open_module_scene(request.param, events=events, cluster=cluster)
    return heard(scene.url, scene.worker())


@pytest.mark.parametrize("kind", [*(f"task-{kind}" for kind in OF_TASKS), *OF_WORKERS])
def test_events_have_celerys_fields(celerys: Run, ours: Run, kind: str) -> None:
    theirs, own = (run.heard.of(kind) for run in (celerys, ours))
    assert theirs, "no such event in this run: the test compares nothing"
    assert {frozenset(event) for event in own} == {frozenset(event) for event in theirs}


def test_fields_have_celerys_types(celerys: Run, ours: Run) -> None:
    """Checks a task's events and the node's first event."""
    theirs, own = (_types([*run.about("adds"), run.heard.of("worker-online")[0]]) for run in (celerys, ours))
    assert len(theirs) == 4
    assert own == theirs


@pytest.mark.parametrize("which", ["adds", "fails", "retried", "ignored", "sends", "stranger"])
def test_monitors_show_the_same_task_details_as_with_celery(celerys: Run, ours: Run, which: str) -> None:
    theirs, own = celerys.shown(which), ours.shown(which)
    assert theirs["state"] in {"SUCCESS", "FAILURE", "STARTED"}
    if which in {"stranger", "retried"}:  # ours also lists the known tasks, and the reason for a retry
        assert theirs.pop("exception") != own.pop("exception")
    assert own == theirs


def test_task_sends_a_custom_event(celerys: Run, ours: Run) -> None:
    """With ``self.send_event``."""
    theirs, own = (run.heard.of("task-progress") for run in (celerys, ours))
    assert [(event["uuid"], event["percent"]) for event in own] == [(ours.ids["tells"], 50)]
    assert theirs[0].keys() - own[0].keys() <= {"retry", "retry_policy"}


def test_monitors_show_the_names_of_expired_tasks(ours: Run) -> None:
    """Celery reports the expiry without the name, because it sends no task-received event."""
    shown = ours.shown("expired")
    assert (shown["state"], shown["name"], shown["args"]) == ("REVOKED", "shop.add", "[5]")


def test_a_node_is_online_first_and_offline_last(celerys: Run, ours: Run) -> None:
    told = [event for event in ours.heard.events if event["type"] != "task-sent"]  # sent by the client
    assert (told[0]["type"], told[-1]["type"]) == ("worker-online", "worker-offline")
    assert [event["clock"] for event in told] == sorted(event["clock"] for event in told)
    [node] = ours.heard.state.workers.values()
    [theirs] = celerys.heard.state.workers.values()
    assert (node.alive, node.active, node.processed) == (False, 0, theirs.processed)


def _types(events: list[dict[str, Any]]) -> list[dict[str, type]]:
    return [{name: type(value) for name, value in event.items()} for event in events]
