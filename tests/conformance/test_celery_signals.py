"""The same tasks send the same signals on a real Celery worker and on ours, as recorded by the same receivers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager
from datetime import UTC, datetime, timedelta
from typing import Any

import celery
import kombu
import pytest

from tests.support.celery_compat.either_tasks import OF_MESSAGES, OF_TASKS, OF_WORKERS, SIGNALS
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene

PAST = datetime.now(UTC) - timedelta(hours=1)
REJECTION = ("shop.asks", ["task_prerun", "task_failure", "task_postrun"])
OF_THE_LOOP = ("task_received", "task_revoked")
# Each task runs once. These are the signals that come last, with their counts.
ENDS = {"task_postrun": 8, "task_revoked": 1, "task_unknown": 1, "task_rejected": 1}


def send_all(url: str) -> None:
    """Send the tasks with a Celery client, except for messages that no client would produce."""
    with celery.Celery("client", broker=url, set_as_current=False) as client:
        client.send_task("shop.add", [1], {"y": 2})
        client.send_task("shop.breaks")
        client.send_task("shop.flaky")
        client.send_task("shop.asks", ["reject"])
        client.send_task("shop.asks", ["ignore"])
        client.send_task("shop.sends")
        client.send_task("shop.add", [5], expires=PAST)
        client.send_task("shop.missing")
    with kombu.Connection(url) as connection:
        connection.Producer(serializer="json").publish(
            {"no": "task"}, routing_key="celery", declare=[kombu.Queue("celery")]
        )


def told(scene: Scene, worker: AbstractContextManager[object]) -> list[dict[str, Any]]:
    """Return every signal of one run of all the tasks, from the worker's startup to its shutdown."""

    def lines() -> list[dict[str, Any]]:
        return [line for line in scene.journal.lines() if "event" in line]

    with worker:
        send_all(scene.url)

        def ended() -> bool:
            seen = Counter(line["event"] for line in lines())
            return all(seen[event] >= count for event, count in ENDS.items())

        wait_until(ended, 20.0, f"all tasks to end; told so far: {scene.journal.path}")
    return lines()


@pytest.fixture(scope="module")
def both(open_module_scene: OpenScene) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """The signals of our worker, and those of Celery's."""
    ours, celerys = open_module_scene("redis", worker={"concurrency": 4}), open_module_scene("redis")
    noting = {SIGNALS: "yes"}
    return told(ours, ours.worker(environ=noting)), told(celerys, celerys.celery_worker(environ=noting))


@pytest.mark.parametrize("signal", [*OF_TASKS, *OF_MESSAGES, *OF_WORKERS])
def test_each_signal_has_celerys_arguments(both: Any, signal: str) -> None:
    """The same count, tasks and keywords, and the same values where they are comparable."""
    ours, celerys = ([_comparable(line) for line in lines if line["event"] == signal] for lines in both)
    assert celerys, "no such signal in this run: the test compares nothing"
    if signal == "task_received":  # Celery does not send it for a task that arrives expired
        celerys.append(next(line for line in celerys if "shop.add" in line))
    assert sorted(ours) == sorted(celerys)


def test_signals_of_a_run_come_in_celerys_order(both: Any) -> None:
    """For each run of each task, the signals from start to finish have the same order.

    The exception is task_failure for a rejection: Celery sends it later, outside the task, where a receiver would find
    no current task.
    """
    ours, celerys = (sorted(_runs(lines)) for lines in both)
    ours[ours.index(REJECTION)][1].remove("task_failure")
    ours.sort()
    assert len(celerys) == ENDS["task_postrun"]
    assert ours == celerys


def test_receivers_run_in_the_context_of_their_task(both: Any) -> None:
    """This includes the signals before and after the run, where Celery has no current task."""
    ours, _ = both
    lines = [line for line in ours if line["event"] in OF_TASKS and line["event"] != "task_success"]
    assert lines
    assert [line["current"] for line in lines] == [line["task_id"] for line in lines]
    assert all(line["current"] for line in ours if line["event"] == "task_success")


def _comparable(line: dict[str, Any]) -> str:
    return repr((line["of"], line["keywords"], sorted(line["values"].items())))


def _runs(lines: list[dict[str, Any]]) -> Iterator[tuple[str, list[str]]]:
    """Return the task and signals of each run. The consumer's signals (received, revoked) may come at any time."""
    within = [line for line in lines if line["event"] in OF_TASKS and line["event"] not in OF_THE_LOOP]
    for task_id in {line["current"] for line in within}:
        events: list[str] = []
        for line in within:
            if line["current"] == task_id:
                events.append(line["event"])
                if line["event"] == "task_postrun":
                    yield line["of"], events
                    events = []
