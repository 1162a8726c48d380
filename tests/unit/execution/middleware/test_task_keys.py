"""How keys are written and read back, and how long their parked tasks have waited."""

from __future__ import annotations

from datetime import date
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import pytest

from greenworker import App
from greenworker.app.limits import limits_of
from greenworker.app.remote.backlog_by_key import ParkingKeys, _since_parked
from greenworker.app.task_keys import label_of
from greenworker.broker.limits.store import SideQueue
from greenworker.broker.publisher import Outgoing
from greenworker.execution.middleware.task_keys import MAX_BATCHES, KeyCounts
from greenworker.protocol.message import TaskMessage, encode_task

VALUES = [
    "acme",
    '"acme"',
    "a=b",
    "",
    42,
    " 42",
    None,
    UUID(int=7),
    UUID(int=7).hex,
    date(2026, 1, 2),
    {"b": 1, "a": 2},
]


@pytest.mark.parametrize("value", VALUES)
def test_label_selects_side_queue_of_its_value_only(value: Any) -> None:
    app = App("shop", set_as_current=False)
    task = app.task(name="export", max_running="1 per argument customer")(lambda customer: None)
    (limit,) = limits_of(task).keyed
    selects = ParkingKeys(app).selector(label_of(limit.key, TaskMessage("id", "export", [value])))
    assert [each for each in VALUES if selects(limit.side("q", [each], {}, {}))] == [value]


def test_wait_is_estimated_from_bounded_record() -> None:
    now = 0
    clock: Any = SimpleNamespace(monotonic=lambda: now)
    counts = KeyCounts(App("shop", set_as_current=False), clock)
    side = SideQueue("q", "export", "key")
    outgoing = Outgoing(encode_task(TaskMessage("id", "export")), side.name)
    for _ in range(2_000):
        counts.on_moved(outgoing)
        now += 2
    report = counts.report([], [side.name])
    assert len(report["parked"][side.name]) <= MAX_BATCHES
    for depth in 10, 300, 2_000:
        assert 0.6 * 2 * depth <= (_since_parked(side, depth, [report]) or 0) <= 2 * depth
