"""The live view of ``greenworker events``: its counters, and the bounds on its memory."""

from __future__ import annotations

import io
from typing import Any

import pytest

from greenworker.cli.commands import events
from greenworker.cli.commands.events import OTHERS, EventView, Rate, format_event
from greenworker.cli.terminal import Console
from tests.support.clocks import FakeClock


def drawn(view: EventView, width: int = 80, height: int = 24) -> str:
    output = io.StringIO()
    Console(output, width).print(view.render(width, height))
    return output.getvalue()


def task(kind: str, task_id: str, **fields: Any) -> dict[str, Any]:
    return {"type": f"task-{kind}", "uuid": task_id, "hostname": "w@host", "timestamp": 0.0, **fields}


def heartbeat(node: str, **fields: Any) -> dict[str, Any]:
    return {"type": "worker-heartbeat", "hostname": node, "freq": 2.0, "active": 3, "processed": 7, **fields}


def test_tasks_are_counted_by_name_with_rate_and_mean_time() -> None:
    clock = FakeClock()
    view = EventView(lambda: None, clock)
    for number in range(20):
        view.add(task("received", str(number), name="shop.add"))
        view.add(task("succeeded", str(number), runtime=0.25))
    view.add(task("received", "x", name="shop.mail"))
    view.add(task("failed", "x", exception="LookupError('no\n  address')"))
    clock.advance(4)
    text = drawn(view)
    [add] = [line.split() for line in text.splitlines() if line.startswith("shop.add")]
    [mail] = [line.split() for line in text.splitlines() if line.startswith("shop.mail")]
    assert add == ["shop.add", "20", "20", "0", "0", "5.0", "0.250s"]
    assert mail == ["shop.mail", "1", "0", "1", "0", "0.2"]
    assert "task-failed      shop.mail LookupError('no address') x w@host" in text


def test_a_narrow_terminal_shows_whole_names_and_headings() -> None:
    view = EventView(lambda: None, FakeClock())
    view.add(task("received", "1", name="shop.tasks.mail"))
    lines = [line.split() for line in drawn(view, width=60).splitlines()]
    assert ["Task", "Received", "Succeeded", "Failed", "Retried"] in lines
    assert ["shop.tasks.mail", "1", "0", "0", "0"] in lines


def test_view_shows_heartbeat_age_offline_nodes_and_disconnects() -> None:
    clock = FakeClock()
    trouble: list[str] = []
    view = EventView(lambda: next(iter(trouble), None), clock)
    view.add(heartbeat("a@host"))
    clock.advance(2.5)
    view.add(heartbeat("b@host", loadavg=[0.5, 0, 0]))
    text = drawn(view)
    assert "a@host         3           7      ?    2.5s ago" in text
    assert "b@host         3           7    0.5    0.0s ago" in text
    assert "greenworker control enable_events" in text, "no tasks yet: say what to do"
    view.add({"type": "worker-offline", "hostname": "a@host"})
    trouble.append("connection refused")
    text = drawn(view)
    assert "\na@host" not in text and "worker-offline   a@host" in text
    assert "Disconnected, retrying: connection refused" in text


def test_event_with_malformed_fields_is_still_shown() -> None:
    """Anyone who can publish to the broker can send such an event."""
    view = EventView(lambda: None, FakeClock())
    view.add(heartbeat("w@host", freq="x", loadavg=0.5))
    view.add(task("received", "1", name="shop.add"))
    view.add(task("succeeded", "1", runtime="x"))
    lines = [line.split() for line in drawn(view).splitlines()]
    assert ["w@host", "3", "7", "?", "0.0s", "ago"] in lines
    assert ["shop.add", "1", "1", "0", "0", "0.0", "0.000s"] in lines


def test_view_fits_terminal_and_evicts_old_task_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "MAX_IDS", 30)
    view = EventView(lambda: None, FakeClock())
    for number in range(100):
        view.add(heartbeat(f"w{number}@host"))
        view.add(task("received", str(number), name=f"shop.task{number}"))
    view.add(task("succeeded", "1"))  # its name was evicted
    view.add(task("succeeded", "2"))
    for height in (12, 24, 60):
        lines = drawn(view, height=height).splitlines()
        assert len(lines) < height
        assert all(len(line) <= 80 for line in lines)
    [others] = [line.split() for line in drawn(view, height=60).splitlines() if line.startswith(OTHERS)]
    assert others[:3] == [OTHERS, "0", "2"]


def test_a_rate_is_the_mean_of_whole_seconds() -> None:
    rate = Rate()
    assert rate.per_second(5.0) == 0
    for tenth in range(150):
        rate.add(100 + tenth / 10)
    assert rate.per_second(115.0) == 10
    assert rate.per_second(120.5) == 5
    assert rate.per_second(200.0) == 0


def test_event_with_invalid_timestamp_gets_placeholder_time() -> None:
    assert format_event({"type": "x", "timestamp": "soon", "hostname": "w"}) == "??:??:?? x                w"
