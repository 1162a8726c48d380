"""Message templates give the same message as the slow path, whatever was called before."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greenworker import App
from greenworker.app.send import messages as sending
from greenworker.app.send.messages import MessageTemplates
from greenworker.settings.model import SecuritySettings, Settings, TaskSettings
from greenworker.settings.named import QueueSettings, RouteSettings
from tests.support.app.recording import FixedClock

OPTIONS: dict[str, list[Any]] = {
    "queue": [None, "q", "routed"],
    "exchange": [None, "x"],
    "routing_key": ["", "r"],
    "priority": [None, 1, True],
    "time_limit": [None, 5, 5.0],
    "ignore_result": [None, True, 1],
    "serializer": [None, "yaml", "pickle", "unknown"],
    "compression": [None, "gzip"],
    "headers": [None, {"own": 1}, {"own": True}, {"timelimit": 3}],
    "expires": [None, 60],
    "countdown": [0, 100],
    "root_id": ["r"],
    "reply_to": ["me"],
    "group_id": ["g"],
    "link": [{"task": "next", "args": [], "kwargs": {}, "options": {}}],
}
SETTINGS = [
    Settings(),
    Settings(task=TaskSettings(serializer="yaml", default_queue="other")),
    Settings(queues={"routed": QueueSettings(exchange="e", exchange_type="topic", routing_key="a.b")}),
    Settings(routes={"shop.*": RouteSettings(queue="routed", priority=3)}),
    Settings(security=SecuritySettings(keys=("key",))),
]
ARGUMENTS = st.sampled_from([None, (), (1,), [True, 1.0, "é"], range(3), (2, 3), "wrong"])
ASSIGNED = [("queue", "q"), ("priority", 2), ("priority", None), ("time_limit", 2.0), ("serializer", "yaml")]
CHANGES = st.sampled_from([*SETTINGS, *ASSIGNED])


@st.composite
def steps(draw: st.DrawFn) -> list[Any]:
    """Generate calls, and changes between them. With only two sets of options, many calls repeat the last one."""
    names = draw(st.lists(st.sampled_from(sorted(OPTIONS)), max_size=2))
    either = [{name: draw(st.sampled_from(OPTIONS[name])) for name in names} for _ in range(2)]
    calls = st.tuples(st.sampled_from(["shop.add", "shop.add", "unknown"]), ARGUMENTS, st.sampled_from(either))
    return draw(st.lists(calls | calls | calls | calls | calls | CHANGES, min_size=12, max_size=20))


@settings(deadline=None, max_examples=60)
@given(steps())
def test_a_message_does_not_depend_on_the_calls_before_it(given: list[Any]) -> None:
    app = App("shop", settings=SETTINGS[0], clock=FixedClock(), set_as_current=False)
    task = app.task(name="shop.add", time_limit=7)(lambda *args: None)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sending, "new_id", lambda: "id")
        for step in given:
            match step:
                case Settings():
                    app.use_settings(step)
                case (option, value):
                    setattr(task, option, value)
                case (name, args, options):
                    kept, app._templates = app._templates, MessageTemplates()
                    expected = outcome(app, name, args, options)
                    app._templates = kept
                    assert outcome(app, name, args, options) == expected


def outcome(app: App, name: str, args: Any, options: Mapping[str, Any]) -> str:
    """Return the message or the error, in a form in which True is not 1."""
    try:
        return repr(dataclasses.astuple(app.prepare(name, args, None, options)))
    except Exception as exc:
        return repr(exc)
