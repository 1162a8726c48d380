"""Routes: the queue and the priority of messages for which the sender names none, and how a queue is declared.

In order of precedence: the options of the call, the App's router, ``[route PATTERN]``, the task's own options,
``[task] default_queue``. (In Celery a task's own queue comes before the routes; here, as everywhere, the operator's
settings come before the code's.) A retry is not routed again: it goes back to the queue that its message came from.
"""

from __future__ import annotations

import fnmatch
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

from greenworker.app.options import SendOptions, check_names
from greenworker.broker.delivery import QueueSpec
from greenworker.errors import AppError
from greenworker.settings.model import Settings
from greenworker.settings.named import RouteSettings

# Called with the task's name, args, kwargs, and the options of the call. Returns options of apply_async or the name of
# a queue; None leaves it to [route PATTERN].
Router = Callable[[str, Sequence[Any], Mapping[str, Any], Mapping[str, Any]], Mapping[str, Any] | str | None]

Section = TypeVar("Section")  # the settings of one section

WAY = ("queue", "exchange", "routing_key")

_plain_queue = functools.lru_cache(maxsize=1_000)(QueueSpec)  # it takes 3 us to make one, and each task sent needs one


def route(  # noqa: PLR0917 - a call, as send_task takes it, and what decides
    router: Router | None,
    sections: Mapping[str, RouteSettings],
    name: str,
    args: Sequence[Any] | None,
    kwargs: Mapping[str, Any] | None,
    options: Mapping[str, Any],
) -> Mapping[str, Any]:
    """The options that the router and ``[route PATTERN]`` give to a call of the task ``name``.

    Raises AppError if the router returns anything but options, and whatever the router itself raises.
    """
    routed = said_by_operator(sections, name) if sections else {}
    if router is not None:
        routed = over(routed, _said_by_router(router, name, args, kwargs, options))
    return routed


def said_by_operator(sections: Mapping[str, RouteSettings], name: str) -> dict[str, Any]:
    """The options that ``[route PATTERN]`` gives to calls of the task ``name``."""
    section = find_section(sections, name)
    said = {} if section is None else {"queue": section.queue, "priority": section.priority}
    return {key: value for key, value in said.items() if value is not None}


def find_section(sections: Mapping[str, Section], name: str) -> Section | None:
    """The section for ``name``: the one with exactly this name, else the matching pattern with the most literal
    characters.

    If patterns are equal in that, the first counts. So the order of sections in the settings files hardly matters.
    """
    if name in sections:
        return sections[name]
    matching = [pattern for pattern in sections if fnmatch.fnmatchcase(name, pattern)]
    return sections[max(matching, key=_spelled_out)] if matching else None


def over(lower: Mapping[str, Any], upper: Mapping[str, Any]) -> dict[str, Any]:
    """``lower`` updated with ``upper``. If ``upper`` names a queue or an exchange, ``lower``'s target is dropped."""
    if "queue" in upper or "exchange" in upper:
        lower = {key: value for key, value in lower.items() if key not in WAY}
    return {**lower, **upper}


def _spelled_out(pattern: str) -> int:
    return sum(character not in "*?" for character in pattern)


def _said_by_router(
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
    where = f"router {getattr(router, '__qualname__', router)}, asked about task {name}"
    if not isinstance(answer, Mapping):
        raise AppError(f"{where}: expected a dict of options, the name of a queue or None; got {answer!r:.80}")
    check_names(where, answer, SendOptions.__annotations__)
    return {key: value for key, value in answer.items() if value is not None}


def queue_spec(settings: Settings, name: str) -> QueueSpec:
    """The queue as ``[queue NAME]`` describes it; without that section, a durable classic queue without an exchange."""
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
