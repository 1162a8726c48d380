"""The keys of tasks' limits as operators see and type them, such as ``customer=acme``."""

from __future__ import annotations

from contextlib import suppress
from typing import Any
from uuid import UUID

from kombu.utils.json import dumps, loads

from greenworker.app.limits import LimitedTask, limits_of
from greenworker.broker.limits.hosts import host_of
from greenworker.broker.limits.notation import HOST_SUFFIX, LimitKey
from greenworker.protocol.display import shorten
from greenworker.protocol.message import TaskMessage

MAX_VALUE_CHARS = 300


def parking_keys(task: LimitedTask) -> dict[str, LimitKey]:
    """Return the keys by which a task's calls may be parked, by the name that their side queues have as ``task``."""
    limits = limits_of(task)
    keys = {limit.name: limit.key for limit in limits.keyed}
    if limits.fair is not None:
        keys[limits.fair.name] = limits.fair.key
    return keys


def named_keys(task: LimitedTask) -> list[LimitKey]:
    """Return the different headers and arguments that a task's limits have after ``per``."""
    keys = list(parking_keys(task).values())
    debounce = limits_of(task).debounce
    if debounce is not None:
        keys.append(debounce.key)
    return list({key.name: key for key in keys if key.name}.values())


def value_text(key: LimitKey, message: TaskMessage) -> str:
    """Return a call's value of a key, as text."""
    return text_of_value(key.value(message.args, message.kwargs, message.headers))


def text_of_value(value: Any) -> str:
    """Return a string or a UUID as it is, and any other value of a key as JSON."""
    try:
        text = str(value) if isinstance(value, str | UUID) else dumps(value, sort_keys=True)  # type: ignore[no-untyped-call]
    except (TypeError, ValueError):  # a pickled object, by which nothing is parked
        text = type(value).__name__
    printable = text.encode(errors="backslashreplace").decode()  # JSON can carry half of a surrogate pair
    return shorten(printable, MAX_VALUE_CHARS)


def label_of(key: LimitKey, message: TaskMessage) -> str:
    """Return ``NAME=VALUE`` for a call."""
    return f"{key.name}={value_text(key, message)}"


def normal_label(label: str) -> str:
    """Return ``NAME=VALUE`` as ``label_of`` gives it. An operator may write a host in capitals, or as a URL."""
    name, _, text = label.partition("=")
    if name.endswith(HOST_SUFFIX):
        return f"{name}={host_of(text) or text}"
    return label


def values_of(text: str) -> list[Any]:
    """Return the values for which ``value_text`` gives ``text``, such as both 42 and "42"."""
    values: list[Any] = [text]
    with suppress(ValueError):  # it is no UUID
        if str(UUID(text)) == text:
            values.append(UUID(text))
    with suppress(Exception):  # it is no JSON, or the decoder of one of kombu's types refuses it
        value = loads(text)  # type: ignore[no-untyped-call]
        if not isinstance(value, str) and dumps(value, sort_keys=True) == text:  # type: ignore[no-untyped-call]
            values.append(value)
    return values
