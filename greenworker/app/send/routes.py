"""Routing: the queue and priority of messages whose sender names none, and how queues are declared.

In order of precedence: the call's options, the App's router, ``[route PATTERN]``, the task's own options, ``[task]
default_queue``. (In Celery a task's own queue overrides the routes; here, as everywhere, the operator's settings
override the code's.) A retry is not routed again: it returns to the queue that its message came from.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from greenworker.app.options import SendOptions, check_names
from greenworker.broker.delivery import QueueSpec
from greenworker.errors import AppError
from greenworker.settings.combining import matching_sections
from greenworker.settings.model import Settings
from greenworker.settings.named import RouteSettings

# Called with the task's name, args, kwargs and the call's options. Returns apply_async options or a queue name, or None
# to defer to [route PATTERN].
type Router = Callable[[str, Sequence[Any], Mapping[str, Any], Mapping[str, Any]], Mapping[str, Any] | str | None]


DESTINATION_KEYS = ("queue", "exchange", "routing_key")

_plain_queue = functools.lru_cache(maxsize=1_000)(QueueSpec)  # creating one takes 3 us, and every send needs one


def route(  # noqa: PLR0917 - the arguments of send_task, plus the routing rules
    router: Router | None,
    sections: Mapping[str, RouteSettings],
    name: str,
    args: Sequence[Any] | None,
    kwargs: Mapping[str, Any] | None,
    options: Mapping[str, Any],
) -> Mapping[str, Any]:
    """Return the options that the router and ``[route PATTERN]`` assign to a call of the task ``name``.

    Raises AppError if the router returns something invalid. The router's own errors propagate.
    """
    routed = configured_route(sections, name) if sections else {}
    if router is not None:
        routed = merge_options(routed, _router_options(router, name, args, kwargs, options))
    return routed


def configured_route(sections: Mapping[str, RouteSettings], name: str) -> dict[str, Any]:
    """Return the options that ``[route PATTERN]`` assigns to the task ``name``."""
    matching = matching_sections(sections, name)
    options = {"queue": matching.get("queue"), "priority": matching.get("priority")}
    return {key: value for key, value in options.items() if value is not None}


def merge_options(lower: Mapping[str, Any], upper: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``lower`` updated with ``upper``. A queue or exchange in ``upper`` replaces the whole destination."""
    if "queue" in upper or "exchange" in upper:
        lower = {key: value for key, value in lower.items() if key not in DESTINATION_KEYS}
    return {**lower, **upper}


def _router_options(
    router: Router,
    name: str,
    args: Sequence[Any] | None,
    kwargs: Mapping[str, Any] | None,
    options: Mapping[str, Any],
) -> dict[str, Any]:
    answer = router(name, args or (), kwargs or {}, options)
    if answer is None:
        return {}
    if isinstance(answer, str):
        return {"queue": answer}
    where = f"router {getattr(router, '__qualname__', router)}, for task {name}"
    if not isinstance(answer, Mapping):
        raise AppError(f"{where}: expected a dict of options, the name of a queue or None; got {answer!r:.80}")
    check_names(where, answer, SendOptions.__annotations__)
    return {key: value for key, value in answer.items() if value is not None}


def queue_spec(settings: Settings, name: str) -> QueueSpec:
    """Return the queue that ``[queue NAME]`` describes; by default, a durable classic queue with no exchange."""
    section = settings.queues.get(name)
    if section is None:
        return _plain_queue(name)
    return QueueSpec(
        name,
        type=section.type,
        durable=section.durable,
        exchange=section.exchange or "",
        exchange_type=section.exchange_type,
        routing_key=section.routing_key or "",
        max_priority=section.max_priority,
        weight=section.weight,
        arguments=section.arguments,
        dead_letter=section.dead_letter,
        declare=section.declare,
    )
