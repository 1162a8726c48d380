"""How the supervisor aggregates replies from nodes, and how often it polls them."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest

from greenworker.service.ipc import Report
from greenworker.supervisor.web import poller
from greenworker.supervisor.web.fleet import SILENT_TIMEOUT, Fleet
from greenworker.supervisor.web.overview import Overview, Totals


def answer(totals: dict[str, int], *errors: dict[str, Any]) -> dict[str, Any]:
    """Each node consumes a queue named after it. Queue ``b`` exists even if its node does not reply."""
    return {
        "backlog": {"depths": {"b": 1}},
        "observed": {},
        "nodes": {name: {"kind": "greenworker", "queues": [name], "total": total} for name, total in totals.items()},
        "queues": [{"name": "b", "consumers": int("b" in totals)}],
        "errors": errors,
        "delayed": 0,
    }


def test_one_missed_reply_does_not_leave_a_queue_without_a_consumer(monkeypatch: pytest.MonkeyPatch) -> None:
    now, fleet = 1_000.0, Fleet()
    monkeypatch.setattr(time, "time", lambda: now)
    fleet.update(answer({"a": 10, "b": 10}))
    now += 5.0
    fleet.update(answer({"a": 60}))
    assert (fleet.nodes["a"]["rate"], fleet.nodes["b"]["state"]) == (10.0, "no reply")
    assert fleet.queues["b"]["consumers"] is None
    now += SILENT_TIMEOUT
    fleet.update(answer({"a": 3}))  # it has restarted
    assert list(fleet.nodes) == ["a"] and fleet.nodes["a"]["rate"] is None and fleet.queues["b"]["consumers"] == 0


def test_errors_are_added_up_over_nodes() -> None:
    group = {"name": "add", "state": "RETRY", "exception": "OSError", "count": 5, "streak": 2}
    fleet = Fleet()
    fleet.update(
        answer({"a": 0}, {**group, "at": 1, "ids": ["1"], "node": "a"}, {**group, "at": 2, "ids": ["2"], "node": "b"})
    )
    assert fleet.errors == [{**group, "count": 10, "streak": 4, "at": 2, "ids": ["2", "1"], "node": "b"}]


@pytest.mark.parametrize(
    ("client", "nodes", "expected"),
    [
        (None, 1, {"backlog": 10}),
        ("metrics", 1, {"backlog": 30, "fleet": 10}),
        ("own metrics", 200, {"backlog": 39}),
        ("dashboard", 1, {"backlog": 57, "fleet": 58}),
        ("dashboard", 40, {"backlog": 87, "fleet": 30}),
    ],
)
def test_poll_frequency_depends_on_client_and_fleet_size(
    client: str | None, nodes: int, expected: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    now, asked = 0.0, Counter[str]()

    async def ask(query: str, **arguments: Any) -> Any:
        if query == "include_queues":  # the worker only notes them
            return {}
        asked[query] += 1
        found = answer(dict.fromkeys(map(str, range(nodes)), 0))
        return found if query == "fleet" else found["backlog"]

    async def sleep(seconds: float) -> None:
        nonlocal now
        now += seconds
        if now > 600.0:
            raise TimeoutError
        if client:
            polling.note(client)

    monkeypatch.setattr(poller, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(poller, "asyncio", SimpleNamespace(sleep=sleep))
    supervisor: Any = SimpleNamespace(workers=[SimpleNamespace(report=Report(ready=True), metrics={})])
    polling = poller.Poller(Overview(supervisor, Totals()), ask)
    with pytest.raises(TimeoutError):
        asyncio.run(polling.run())
    assert asked == expected
