"""The history of recent tasks is bounded and holds no references to task objects."""

from __future__ import annotations

import gc
import weakref
from types import SimpleNamespace
from typing import Any

from greenworker import App
from greenworker.errors import Retry
from greenworker.execution.middleware.history import MAX_OTHERS, MAX_SUCCESSES, TaskHistory
from greenworker.execution.outcome import Failed, Retried, Succeeded
from greenworker.protocol.message import TaskMessage

APP = App("shop", set_as_current=False)


class Payload:
    pass


def request(task_id: str, *args: Any) -> Any:
    message, task, delivery = (
        TaskMessage(task_id, "shop.add", args),
        SimpleNamespace(name="shop.add", app=APP),
        SimpleNamespace(queue="q"),
    )
    return SimpleNamespace(
        id=task_id, message=message, task=task, delivery=delivery, runtime=0.1, started_at=1.0, stopping=None
    )


def test_arguments_results_and_exceptions_are_not_kept() -> None:
    history, payload = TaskHistory(), Payload()
    alive = weakref.ref(payload)
    history.on_outcome(request("a", payload), Succeeded([payload]))
    history.on_outcome(request("b", payload), Failed(ValueError(payload, "x" * 10**6), "y" * 10**6))
    history.on_outcome(request("c"), Succeeded(1 << 10**6))
    del payload
    gc.collect()
    assert alive() is None
    assert len(str([task.as_json() for task in history.find()])) < 10_000


def test_successes_and_retries_do_not_displace_failures() -> None:
    history = TaskHistory()
    history.on_outcome(request("failed"), Failed(ValueError(), ""))
    for number in range(MAX_SUCCESSES + 1):
        history.on_outcome(request(f"s{number}"), Succeeded(None))
        history.on_outcome(request(f"r{number}"), Retried(Retry(when=1.0), ""))
    assert len(list(history.find())) == 1 + MAX_SUCCESSES + MAX_OTHERS
    assert [task.state for task in history.find("failed")] == ["FAILURE"]


def test_a_task_is_found_by_the_short_id_that_the_dashboard_shows() -> None:
    history = TaskHistory()
    history.on_outcome(request("c0b7ee4c-e32e"), Succeeded(None))
    assert [len(list(history.find(text))) for text in ("c0b7ee4c", "c0b7ee4c-e32e", "c0")] == [1, 1, 0]
