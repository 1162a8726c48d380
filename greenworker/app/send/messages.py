"""Builds task messages from the arguments of ``apply_async``, from scratch or from a cached template.

Signatures (links, the rest of a chain) travel in the message as plain dicts with six keys, which Celery also reads and
writes.
"""

from __future__ import annotations

import functools
import os
import socket
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from types import MappingProxyType
from typing import Any, cast

from kombu.serialization import registry

from greenworker.app.context import TaskContext
from greenworker.app.options import HasOptions, SendOptions, check_limits, check_names, check_number, check_priority
from greenworker.app.send.routes import DESTINATION_KEYS, merge_options
from greenworker.base.clock import to_datetime
from greenworker.broker.publisher import Outgoing
from greenworker.errors import MalformedMessage
from greenworker.protocol import fields
from greenworker.protocol.display import bounded_repr
from greenworker.protocol.lineage import note_ancestors
from greenworker.protocol.message import Envelope, Limits, TaskMessage, embed, encode_body
from greenworker.protocol.signing import SIGNATURE_HEADER
from greenworker.settings.model import Settings

_PACKAGE_PREFIX = f"{__name__.partition('.')[0]}."
NOTHING_ROUTED: Mapping[str, Any] = MappingProxyType({})

# A call's task name, args, kwargs and options
type CallParts = tuple[str, Sequence[Any] | None, Mapping[str, Any] | None, Mapping[str, Any]]

ROUTED = (*DESTINATION_KEYS, "priority")

# Task options that are sent in its messages, so that every worker sees what the sender intended.
SENT_ALWAYS = ("queue", "priority", "expires", "ignore_result")
SENT_WITH_TASK = frozenset({"time_limit", "soft_time_limit", "serializer", "compression"})  # only if set on the task


def _as_given(value: Any, option: str) -> Any:
    """Pass through an option that _check_options has already validated."""
    return value


def _links(value: Any, option: str) -> list[dict[str, Any]] | None:
    return plain_links(value)


# Option -> its message field and validator. These are the worker's validators: it would dead-letter a message that
# fails them.
_FIELDS: Mapping[str, tuple[str, Callable[[Any, str], object]]] = {
    "task_id": ("id", functools.partial(fields.required_text, max_bytes=fields.MAX_ID_BYTES)),
    "root_id": ("root_id", fields.text),
    "parent_id": ("parent_id", fields.text),
    "reply_to": ("reply_to", fields.text),
    "retries": ("retries", fields.integer),
    "ignore_result": ("ignore_result", fields.flag),
    "group_id": ("group", fields.text),
    "group_index": ("group_index", fields.integer),
    "replaced_task_nesting": ("replaced_task_nesting", fields.integer),
    "shadow": ("shadow", fields.text),
    "argsrepr": ("argsrepr", fields.text),
    "kwargsrepr": ("kwargsrepr", fields.text),
    "chord": ("chord", fields.mapping),
    "time_limit": ("time_limit", _as_given),
    "soft_time_limit": ("soft_time_limit", _as_given),
    "priority": ("priority", _as_given),
    "link": ("callbacks", _links),
    "link_error": ("errbacks", _links),
    "chain": ("chain", _links),
}

_VARIANT = {digit: "89ab"[int(digit, 16) % 4] for digit in "0123456789abcdef"}  # the RFC 4122 variant bits


def sender_name() -> str:
    """Return this process's name as a sender, in the format of Celery's clients."""
    return _sender_name(os.getpid())


@functools.lru_cache(maxsize=1)  # one hostname lookup per process
def _sender_name(pid: int) -> str:
    return f"gen{pid}@{socket.gethostname()}"


def new_id() -> str:
    """Return a new task id: a random UUID, built in a third of the time that ``uuid.uuid4`` takes."""
    digits = os.urandom(16).hex()
    return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-{_VARIANT[digits[16]]}{digits[17:20]}-{digits[20:]}"


def id_of(outgoing: Outgoing) -> str:
    """Return the task id of ``outgoing``."""
    task_id: str = outgoing.envelope.headers["id"]
    return task_id


def send_options(
    name: str, task: HasOptions | None, given: SendOptions, routed: Mapping[str, Any] = NOTHING_ROUTED
) -> SendOptions:
    """Merge the options of a call: ``given`` overrides ``routed``, which overrides the task's own (see routes.py).

    Raises TypeError for an unknown option.

    An explicit None overrides the task's value in this process: it means no expiry, or the time limits that the worker
    knows. A destination or priority of None is ignored, because a message must go somewhere.
    """
    chosen: dict[str, Any] = {}
    if given:
        check_names(f"task {name}", given, SendOptions.__annotations__)
        chosen = {key: value for key, value in given.items() if value is not None or key not in ROUTED}
    own: dict[str, Any] = {}
    if task is not None:
        own = {key: value for key, value in task.given.items() if value is not None and key in SENT_WITH_TASK}
        for key in SENT_ALWAYS:
            if (value := getattr(task, key)) is not None:
                own[key] = value
    if routed:
        own = merge_options(own, routed)
    return cast(SendOptions, merge_options(own, chosen) if chosen else own)


def new_message(
    name: str,
    args: Sequence[Any] | None,
    kwargs: Mapping[str, Any] | None,
    options: SendOptions,
    *,
    now: Callable[[], datetime],
    origin: str,
    reply_to: str,
    parent: TaskContext | None,
) -> TaskMessage:
    """Build the message for a new call of task ``name``.

    ``now`` returns the current time, ``origin`` names this process, and ``reply_to`` is its reply address. ``parent``
    is the task that a worker is running in this context, if any.

    Raises TypeError if the arguments are not a list and a mapping, and ValueError for invalid times, limits or links.
    """
    if not isinstance(name, str) or not name:
        raise TypeError(f"expected the name of a task, got {name!r}")
    task_id = options.get("task_id")
    task_id = str(task_id) if task_id else new_id()  # a UUID is accepted too; other types are rejected below
    message = TaskMessage(task_id, name, _sequence(name, args), _mapping(name, kwargs))
    message.correlation_id = message.root_id = message.id
    message.origin, message.reply_to = origin, reply_to
    if parent is not None:
        message.root_id, message.parent_id = parent.root_id or parent.id or message.id, parent.id
    if options:
        _check_options(name, options)
        _add_options(message, options, now)
    if parent is not None and parent.message is not None:
        note_ancestors(message, parent.message)
    return message


def _sequence(name: str, args: Any) -> list[Any] | tuple[Any, ...]:
    if isinstance(args, (list, tuple)):
        return args
    if not args:
        return ()
    if isinstance(args, (str, bytes)) or not isinstance(args, Sequence):
        raise TypeError(f"task {name}: args must be a list or tuple, got {type(args).__name__}")
    return tuple(args)


def _mapping(name: str, kwargs: Any) -> dict[str, Any]:
    if not kwargs:
        return {}
    if not isinstance(kwargs, Mapping):
        raise TypeError(f"task {name}: kwargs must be a mapping, got {type(kwargs).__name__}")
    return dict(kwargs)


def _check_options(name: str, options: SendOptions) -> None:
    """Reject invalid options in the sender, where the caller can still fix them."""
    where = f"task {name}"
    check_limits(where, options.get("time_limit"), options.get("soft_time_limit"))
    check_priority(where, options.get("priority"))
    check_number(f"{where}, countdown", options.get("countdown"))


def _add_options(message: TaskMessage, options: SendOptions, now: Callable[[], datetime]) -> None:
    """Set the message fields for ``options``. Options without a field control routing and encoding."""
    for option, value in options.items():
        if value is not None and option in _FIELDS:
            name, read = _FIELDS[option]
            try:
                setattr(message, name, read(value, option))
            except MalformedMessage as exc:
                raise ValueError(f"task {message.task}, {exc}") from None
    message.headers = dict(options.get("headers") or {})
    try:
        if (when := options.get("countdown") or options.get("eta")) is not None:
            message.eta = to_datetime(when, now())
            if isinstance(when, datetime) and when.tzinfo is None:
                _warn_of_naive_eta(message.task, when)
        if (expires := options.get("expires")) is not None:
            message.expires = to_datetime(expires, now())
    except ValueError as exc:
        raise ValueError(f"task {message.task}: {exc}") from None


def _warn_of_naive_eta(name: str, eta: datetime) -> None:
    """Warn, once per calling line, that a naive datetime is treated as UTC: it may be meant as local time."""
    local = eta.replace(tzinfo=UTC).astimezone()
    if not local.utcoffset():
        return
    frame, level = sys._getframe(1), 2
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith(_PACKAGE_PREFIX):
        frame, level = frame.f_back, level + 1
    warnings.warn(
        f"task {name}: eta {eta} has no time zone and is treated as UTC, which is {local:%Y-%m-%d %H:%M:%S} here. "
        "For local time use datetime.now().astimezone(), otherwise datetime.now(UTC)",
        stacklevel=level,
    )


def serializer_of(content_type: str | None) -> str | None:
    """Return the name of the serializer for ``content_type``, or None."""
    name: str | None = registry.type_to_name.get(content_type)
    return name


# --- signatures as messages carry them ----------------------------------------------------------------------


class MalformedSignatureError(ValueError):
    """A value that was passed as a signature is not one."""


def as_list(links: Any) -> list[Any] | None:
    """Return ``links`` as a list: a single signature becomes a one-item list, and None stays None."""
    if links is None:
        return None
    return [links] if isinstance(links, Mapping) else list(links)


def plain_links(links: Any) -> list[dict[str, Any]] | None:
    """Convert one or more signatures, and their links, to plain dicts that every serializer can encode.

    Raises MalformedSignatureError.
    """
    if links is None:
        return None
    if isinstance(links, str) or not isinstance(links, Iterable):
        raise MalformedSignatureError(f"expected a signature, such as task.s(), or a list of them; got {links!r}")
    return [_plain(link) for link in as_list(links) or []]


def _plain(link: Any) -> dict[str, Any]:
    plain = checked_signature(link)
    options = dict(plain["options"])
    for name in ("link", "link_error"):
        if name in options:
            options[name] = plain_links(options[name])
    for name in ("tasks", "header", "body") if plain["subtask_type"] else ():
        if isinstance(nested := plain["kwargs"].get(name), (Mapping, list, tuple)):
            plain["kwargs"][name] = _plain(nested) if isinstance(nested, Mapping) else plain_links(nested)
    return {**plain, "options": options}


def checked_signature(value: Any) -> dict[str, Any]:
    """Validate a signature and return it with all six keys. Other keys are preserved."""
    if not isinstance(value, Mapping):
        raise MalformedSignatureError(f"expected a signature, such as task.s(); got {type(value).__name__} {value!r}")
    task = value.get("task")
    if not isinstance(task, str) or not task:
        raise MalformedSignatureError(f"a signature's task: expected a name, got {task!r}")
    args, kwargs, options = value.get("args") or (), value.get("kwargs") or {}, value.get("options") or {}
    if isinstance(args, (str, bytes)) or not isinstance(args, Sequence):
        raise MalformedSignatureError(f"signature of {task}: args must be a list, got {args!r}")
    for name, mapping in (("kwargs", kwargs), ("options", options)):
        if not isinstance(mapping, Mapping) or not all(isinstance(key, str) for key in mapping):
            raise MalformedSignatureError(
                f"signature of {task}: {name} must be a mapping with str keys, got {mapping!r}"
            )
    return {
        **value,
        "args": args,
        "kwargs": dict(kwargs),
        "options": dict(options),
        "subtask_type": value.get("subtask_type"),
        "immutable": bool(value.get("immutable", False)),
    }


# --- message templates ------------------------------------------------------------------------------------------------
#
# The fast path for sending. Most calls of a task differ only in their arguments and ids, so the common parts are cached
# as a template, from which the next message is built in half the time. The result is identical to that of the full path
# (Client.prepare).

MAX_TEMPLATES = 1_000  # one per task name; a program may generate names without limit
# Options whose values can be compared and mean the same in every call.
_CACHEABLE_OPTIONS = frozenset(
    {"queue", "exchange", "routing_key", "priority", "ignore_result", "time_limit", "soft_time_limit", "serializer"}
)
# Headers that are specific to one call: when it is due, and how its body is compressed or signed.
_PER_CALL_HEADERS = frozenset({"eta", "expires", "compression", SIGNATURE_HEADER})


class MessageTemplates:
    """An App's message templates, by task name."""

    def __init__(self) -> None:
        self._templates: dict[str, MessageTemplate] = {}

    def find(self, name: str, options: SendOptions, settings: Settings) -> MessageTemplate | None:
        """Return the template for task ``name`` with these effective ``options``, or None if none matches."""
        template = self._templates.get(name)
        return template if template is not None and template.matches(options, settings) else None

    def add(self, options: SendOptions, settings: Settings, message: TaskMessage, outgoing: Outgoing) -> None:
        """Cache ``outgoing``, which carries ``message``, as a template if it is suitable."""
        has_capacity = message.task in self._templates or len(self._templates) < MAX_TEMPLATES
        if (
            has_capacity
            and _CACHEABLE_OPTIONS.issuperset(options)
            and _PER_CALL_HEADERS.isdisjoint(outgoing.envelope.headers)
        ):
            self._templates[message.task] = MessageTemplate(options, settings, message, outgoing)


class MessageTemplate:
    """The parts that calls of one task with the same options share. The first call's body is not retained."""

    def __init__(self, options: SendOptions, settings: Settings, message: TaskMessage, outgoing: Outgoing) -> None:
        self._options = options
        self._value_types = _value_types(options)
        self._settings = settings
        self._destination = outgoing.routing_key, outgoing.exchange, outgoing.queue
        self._headers = {**outgoing.envelope.headers, "argsrepr": "", "kwargsrepr": ""}
        for name in message.headers:  # they name the task that has sent this call
            self._headers.pop(name, None)
        self._properties = dict(outgoing.envelope.properties)
        self._time_limits = message.time_limit, message.soft_time_limit
        self._argsrepr, self._kwargsrepr = options.get("argsrepr"), options.get("kwargsrepr")
        self._embed = embed(message)
        self._limits = Limits.of(settings.worker)
        self._serializer = options.get("serializer") or settings.task.serializer

    def matches(self, options: SendOptions, settings: Settings) -> bool:
        """Return True if this template applies to a call with ``options``."""
        return settings is self._settings and options == self._options and _value_types(options) == self._value_types

    def outgoing(self, message: TaskMessage, timestamp: float) -> Outgoing:
        """Build a message from the template and the arguments, lineage, ``origin`` and ``reply_to`` of ``message``.

        Raises EncodeError.
        """
        args, kwargs = message.args, message.kwargs
        body, content_type, content_encoding = encode_body(
            message, (args, kwargs, self._embed), self._serializer, self._limits
        )
        headers = {
            **self._headers,
            "id": message.id,
            "timelimit": [*self._time_limits],  # a new list, because before_task_publish receivers may mutate it
            "root_id": message.root_id or message.id,
            "parent_id": message.parent_id,
            "argsrepr": bounded_repr(args) if self._argsrepr is None else self._argsrepr,
            "kwargsrepr": bounded_repr(kwargs) if self._kwargsrepr is None else self._kwargsrepr,
            "origin": message.origin,
            **message.headers,
        }
        properties = {
            **self._properties,
            "correlation_id": message.correlation_id or message.id,
            "reply_to": message.reply_to or "",
            "timestamp": int(timestamp),
        }
        return Outgoing(Envelope(body, content_type, content_encoding, headers, properties), *self._destination)

    def series(self, message: TaskMessage, calls: Iterable[CallParts], timestamp: float) -> Iterator[Outgoing]:
        """Yield a message for each of ``calls``, which differs from ``message`` only in its id and arguments.

        This changes ``message``, which saves building a new one for each call.
        """
        is_root = message.root_id == message.id
        for _, args, kwargs, _ in calls:
            message.id = new_id()
            message.correlation_id = message.id
            if is_root:
                message.root_id = message.id
            message.args = _sequence(message.task, args)
            message.kwargs = _mapping(message.task, kwargs)
            yield self.outgoing(message, timestamp)


def _value_types(options: SendOptions) -> list[type]:
    """Return the types of the values: True equals 1, but only one of them is a valid priority."""
    return [*map(type, options.values())]
