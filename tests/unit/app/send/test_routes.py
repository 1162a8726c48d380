"""Routing precedence, highest first: call options, router, ``[route PATTERN]``, task options, default queue."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest

from greenworker import App
from greenworker.app.send.routes import configured_route
from greenworker.errors import AppError, Retry
from greenworker.settings.model import Settings
from greenworker.settings.named import QueueSettings, RouteSettings
from tests.support.app.recording import RecordingPublisher


class Routed:
    """An app with routes. ``way`` sends a task and returns the message's queue and priority."""

    def __init__(self, routes: Mapping[str, RouteSettings] | None = None, **app_options: Any) -> None:
        queues = {"topical": QueueSettings(exchange="news", exchange_type="topic", routing_key="news.#")}
        self.app = App("shop", settings=Settings(routes=routes or {}, queues=queues), **app_options)
        self.publisher = RecordingPublisher()
        self.app.use_publisher(self.publisher)

    def way(self, task: str = "shop.add", **options: Any) -> tuple[str, int | None]:
        """A message without a priority gets 0, as in Celery."""
        self.app.send_task(task, **options)
        return self.publisher.sent[-1].routing_key, self.publisher.last.priority


@pytest.mark.parametrize(
    ("name", "pattern"),
    [
        ("shop.add", "shop.add"),
        ("shop.add.more", "shop.add*"),
        ("shop.adds", "shop.add*"),
        ("shop.mail.send", "shop.*"),
        ("shop.x", "shop.?"),
        ("mail", "*"),
        ("Shop.mail", "*"),
    ],
)
def test_most_specific_pattern_wins(name: str, pattern: str) -> None:
    patterns = ("*", "shop.*", "shop.add*", "shop.?", "shop.add", "s*")
    for order in (patterns, patterns[::-1]):
        sections = {each: RouteSettings(queue=each) for each in order if not (each == "shop.*" and name == "shop.x")}
        assert configured_route(sections, name) == {"queue": pattern}


def test_first_of_equally_specific_patterns_wins() -> None:
    sections = {"a*": RouteSettings(queue="first"), "*b": RouteSettings(queue="second")}
    assert configured_route(sections, "ab") == {"queue": "first"}
    assert configured_route(dict(reversed(sections.items())), "ab") == {"queue": "second"}
    assert configured_route(sections, "cd") == {}


def test_precedence_is_call_router_route_task_default() -> None:
    answers: list[Any] = []
    routed = Routed(
        {"shop.*": RouteSettings(queue="by-route", priority=2)}, router=lambda *call: answers.pop() if answers else None
    )

    @routed.app.task(name="shop.own", queue="by-task", priority=1)
    def own() -> None: ...

    @routed.app.task(name="other.own", queue="by-task", priority=1)
    def other() -> None: ...

    assert routed.way("other.unknown") == ("celery", 0)
    assert routed.way("other.own") == ("by-task", 1)
    assert routed.way("shop.own") == ("by-route", 2)
    assert routed.way("shop.unknown") == ("by-route", 2)
    # Wrappers often pass these options on as None.
    for nothing in ({"queue": None, "priority": None}, {"exchange": None, "routing_key": None}):
        assert routed.way("shop.own", **nothing) == ("by-route", 2)
        assert routed.way("other.own", **nothing) == ("by-task", 1)
    answers[:] = ["by-router"]
    assert routed.way("shop.own") == ("by-router", 2)
    answers[:] = [{"queue": "by-router", "priority": 3}]
    assert routed.way("shop.own") == ("by-router", 3)
    answers[:] = [{"queue": "by-router", "priority": 3}]
    assert routed.way("shop.own", queue="by-call", priority=4) == ("by-call", 4)
    answers[:] = [{"priority": 3, "queue": None}]
    assert routed.way("shop.own") == ("by-route", 3)


def test_destination_is_not_mixed_from_different_sources() -> None:
    """The queue of a task or route is not combined with an exchange that the call or the router names."""
    answers: list[Any] = []
    routed = Routed({"*": RouteSettings(queue="by-route")}, router=lambda *call: answers.pop() if answers else None)
    routed.app.send_task("shop.add", exchange="news", routing_key="news.local")
    assert (routed.publisher.sent[-1].exchange, routed.publisher.sent[-1].routing_key) == ("news", "news.local")
    answers[:] = [{"exchange": "news", "routing_key": "news.router"}]
    routed.app.send_task("shop.add")
    assert (routed.publisher.sent[-1].exchange, routed.publisher.sent[-1].routing_key) == ("news", "news.router")
    answers[:] = [{"exchange": "news", "routing_key": "news.router"}]
    routed.app.send_task("shop.add", queue="by-call")
    assert (routed.publisher.sent[-1].exchange, routed.publisher.sent[-1].routing_key) == ("", "by-call")
    answers[:] = ["topical"]
    routed.app.send_task("shop.add", routing_key="news.kept")
    assert (routed.publisher.sent[-1].exchange, routed.publisher.sent[-1].routing_key) == ("news", "news.kept")


def test_router_receives_name_arguments_and_options() -> None:
    calls: list[Any] = []

    def router(name: str, args: Any, kwargs: Any, options: Any, task: Any = None, **more: Any) -> None:
        calls.append((name, args, kwargs, dict(options)))

    routed = Routed(router=router)
    routed.way("shop.add", args=(1,), kwargs={"y": 2}, priority=5)
    routed.way("shop.none")
    assert calls == [("shop.add", (1,), {"y": 2}, {"priority": 5}), ("shop.none", (), {}, {})]


@pytest.mark.parametrize(
    ("answer", "error", "text"),
    [
        (7, AppError, "expected a dict of options, the name of a queue or None; got 7"),
        (["mail"], AppError, "expected a dict of options, the name of a queue or None; got ['mail']"),
        ({"queu": "mail"}, TypeError, "unknown option 'queu'; did you mean 'queue'?"),
        ({"priority": 256}, ValueError, "priority"),
    ],
)
def test_invalid_router_return_value_raises(answer: Any, error: type[Exception], text: str) -> None:
    routed = Routed(router=lambda *call: answer)
    with pytest.raises(error) as raised:
        routed.way()
    assert text in str(raised.value)
    assert "shop.add" in str(raised.value)
    assert routed.publisher.sent == []


def test_router_exception_propagates() -> None:
    routed = Routed(router=lambda *call: 1 / 0)  # type: ignore[arg-type, return-value]
    with pytest.raises(ZeroDivisionError):
        routed.way()


def test_a_retry_keeps_its_queue() -> None:
    routed = Routed({"*": RouteSettings(queue="by-route", priority=2)}, router=lambda *call: "by-router")
    message = routed.app.message("shop.add", (), {}, {})
    assert routed.app.outgoing_retry(message, Retry(), "where-it-came-from").routing_key == "where-it-came-from"


def test_all_send_methods_apply_routes() -> None:
    routed = Routed({"shop.*": RouteSettings(queue="by-route")})

    @routed.app.task(name="shop.add")
    def add() -> None: ...

    add.delay()
    add.apply_async()
    add.s().delay()
    routed.app.bulk([add.s(), ("shop.add",)])
    assert [outgoing.routing_key for outgoing in routed.publisher.sent] == ["by-route"] * 5
