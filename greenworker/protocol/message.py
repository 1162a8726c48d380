"""Task messages: the Envelope that brokers carry, the decoded TaskMessage, and the conversions between them.

Rules:

* An invalid message raises MalformedMessage with an actionable reason, never any other exception.
* Custom headers are preserved, so a message that is republished (a retry, a parked ETA) loses nothing.
* The work that one message can cause is bounded.

The formats are Celery's task protocol 1 (one mapping in the body) and 2 (headers, and ``[args, kwargs, embed]`` in the
body), as celery.app.amqp of Celery 5.7 writes them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, Protocol, TypeGuard

from greenworker.base.records import record
from greenworker.errors import EncodeError, MalformedMessage
from greenworker.protocol import compression as compressions
from greenworker.protocol.display import bounded_repr, preview
from greenworker.protocol.fields import (
    MAX_ID_BYTES,
    MAX_RECEIVED_ID_BYTES,
    expiry,
    flag,
    integer,
    invalid,
    keyword_arguments,
    mapping,
    point_in_time,
    priority_of,
    required_text,
    sequence,
    signatures,
    text,
    time_limits,
)
from greenworker.protocol.serialization import (
    JSON,
    MAX_DEPTH,
    are_plain,
    check_depth,
    decode,
    encode,
)

# These bound the work that one message can cause, for callers that have no settings to take the limits from.
MAX_BODY_BYTES = 128 * 1024 * 1024  # the default of [worker] max_body_bytes
MAX_HEADERS = 1000  # the default of [worker] max_headers

# Headers that the protocol defines. All others are the sender's custom headers.
PROTOCOL_HEADERS = frozenset(
    {
        "lang",
        "task",
        "id",
        "shadow",
        "eta",
        "expires",
        "group",
        "group_index",
        "retries",
        "timelimit",
        "root_id",
        "parent_id",
        "argsrepr",
        "kwargsrepr",
        "origin",
        "ignore_result",
        "replaced_task_nesting",
        "stamped_headers",
        "stamps",
        "meth",
        "compression",
    }
)
# Headers that brokers add or act on, and that must not be republished. They would be out of date, and CC and BCC
# (RabbitMQ's sender-selected distribution) would route copies to other queues. RabbitMQ also silently drops a message
# in a delay queue if it has an x-death from an earlier stay there, which looks like a dead-letter cycle.
BROKER_HEADERS = frozenset(
    {
        "x-death",
        "x-first-death-exchange",
        "x-first-death-queue",
        "x-first-death-reason",
        "x-last-death-exchange",
        "x-last-death-queue",
        "x-last-death-reason",
        "x-delivery-count",
        "x-acquired-count",
        "CC",
        "BCC",
    }
)
_RESERVED_HEADERS = PROTOCOL_HEADERS | BROKER_HEADERS

_NO_TASK = (
    "expected the header 'task' with the task's name (protocol 2), or a body that is a mapping with 'task' (protocol 1)"
)


@dataclass(slots=True)
class Envelope:
    """A message as a broker carries it. ``properties`` use kombu's names: correlation_id, reply_to, priority, ...

    Treat it as immutable. A frozen dataclass would enforce that, but cost 1 us more per message.
    """

    body: bytes | str
    content_type: str | None
    content_encoding: str | None
    headers: Mapping[str, Any]
    properties: Mapping[str, Any]


class HasLimits(Protocol):
    """The [worker] section of the settings, which this layer cannot import."""

    @property
    def max_body_bytes(self) -> int: ...

    @property
    def max_headers(self) -> int: ...

    @property
    def max_depth(self) -> int: ...


@record
class Limits:
    """Limits on a message: body size (also after decompression), number of headers, and nesting depth of the body."""

    max_body_bytes: int = MAX_BODY_BYTES
    max_headers: int = MAX_HEADERS
    max_depth: int = MAX_DEPTH

    @classmethod
    def of(cls, worker: HasLimits) -> Limits:
        """Return the limits that the [worker] settings define."""
        return cls(worker.max_body_bytes, worker.max_headers, worker.max_depth)


DEFAULT_LIMITS = Limits()
_NO_LIMITS = Limits(sys.maxsize, sys.maxsize, sys.maxsize)  # for messages whose limits were already checked


@dataclass(slots=True)
class TaskMessage:
    """One call of a task. To republish it: ``encode_task(dataclasses.replace(message, retries=..., eta=...))``."""

    id: str
    task: str
    args: list[Any] | tuple[Any, ...] = ()
    kwargs: dict[str, Any] = field(default_factory=dict)
    retries: int = 0
    eta: datetime | None = None  # aware UTC, like expires
    expires: datetime | None = None
    time_limit: float | None = None  # seconds; None: use the task's option or the settings
    soft_time_limit: float | None = None
    root_id: str | None = None
    parent_id: str | None = None
    group: str | None = None
    group_index: int | None = None
    origin: str | None = None
    shadow: str | None = None
    ignore_result: bool | None = None  # None: use the task's option
    reply_to: str | None = None
    correlation_id: str | None = None
    callbacks: list[Any] | None = None
    errbacks: list[Any] | None = None
    chain: list[Any] | None = None
    chord: dict[str, Any] | None = None
    argsrepr: str | None = None
    kwargsrepr: str | None = None
    headers: dict[str, Any] = field(default_factory=dict)  # custom headers only, not protocol or broker headers
    priority: int | None = None
    replaced_task_nesting: int = 0
    stamped_headers: list[Any] | None = None
    stamps: dict[str, Any] | None = None
    protocol: int = 2
    content_type: str | None = None
    content_encoding: str | None = None
    # The raw ``timestamp`` property, if any. It distinguishes a redelivery from a new message with the same id.
    sent_at: Any = field(default=None, compare=False)

    @property
    def linked(self) -> bool:
        """Whether the task has callbacks, errbacks, the rest of a chain, or a chord."""
        return bool(self.callbacks or self.errbacks or self.chain or self.chord)


def decode_task(envelope: Envelope, accept: Collection[str], limits: Limits = DEFAULT_LIMITS) -> TaskMessage:
    """Decode a task message of protocol 1, protocol 2, or the hybrid that some Celery 3.1 releases sent.

    ``accept`` lists the allowed serializers, by name or content type. Invalid input raises MalformedMessage, never any
    other exception.
    """
    headers = envelope.headers
    if len(headers) > limits.max_headers:
        raise _too_many_headers(envelope, limits)
    body = _decode_body(envelope, accept, limits)
    if "task" in headers:
        if isinstance(body, dict):
            return _read({**body, **headers}, _protocol_1_call(body), envelope, 1)
        if not isinstance(body, (list, tuple)) or len(body) != 3:
            raise invalid("body", "[args, kwargs, embed]", body)
        return _read(headers, body, envelope, 2)
    if isinstance(body, dict) and "task" in body:
        return _read(body, _protocol_1_call(body), envelope, 1)
    raise MalformedMessage(f"no task: {_NO_TASK}; got headers {bounded_repr(list(headers), 120)}, body {preview(body)}")


def decode_again(envelope: Envelope, message: TaskMessage) -> TaskMessage:
    """Return a fresh copy of ``message``, decoded from its ``envelope``: the task may have mutated its arguments."""
    return decode_task(envelope, {JSON, message.content_type or JSON}, _NO_LIMITS)


def salvage_task(envelope: Envelope) -> TaskMessage | None:
    """Salvage enough of a malformed message to report its failure. Return None if not even the task id is readable."""
    headers = envelope.headers
    properties = envelope.properties
    try:
        raw_id = headers.get("id") or properties.get("correlation_id")
        task_id = required_text(raw_id, "id", _max_id_bytes(envelope))
        task = text(headers.get("task"), "task") or ""
        message = TaskMessage(task_id, task, [], {})
        message.reply_to = text(properties.get("reply_to"), "reply_to")
        message.correlation_id = text(properties.get("correlation_id"), "correlation_id")
    except MalformedMessage:
        return None
    message.ignore_result = headers.get("ignore_result") is True
    return message


def encode_task(
    message: TaskMessage,
    *,
    serializer: str = "json",
    compression: str | None = None,
    protocol: int = 2,
    sent_at: datetime | None = None,
    limits: Limits | None = None,
) -> Envelope:
    """Encode ``message`` in Celery's task protocol 2 or 1. ``message.protocol`` is ignored.

    Protocol 1 has no fields for chain, root_id, parent_id, origin, ignore_result, shadow and stamps, so it omits them.
    ``sent_at`` becomes the ``timestamp`` property, in whole seconds as AMQP requires.

    Unlike in Celery, an expiring message gets no ``expiration`` property. With it, the broker would drop the message
    silently; without it, a worker sees the message and stores the state REVOKED.

    Raise EncodeError if a value cannot be encoded or exceeds ``limits``, or if the serializer or compression is not
    available.
    """
    headers = _custom_headers(message.headers)
    if protocol == 2:
        headers |= _protocol_2_headers(message)
        value: Any = (message.args, message.kwargs, embed(message))
    elif protocol == 1:
        value = _protocol_1_body(message)
    else:
        raise EncodeError(f"task protocol: expected 1 or 2, got {preview(protocol)}")
    body, content_type, content_encoding = encode_body(message, value, serializer, limits or _NO_LIMITS)
    if compression:
        body, headers["compression"] = compressions.compress(body, compression)
    properties = {
        "correlation_id": message.correlation_id or message.id,
        "reply_to": message.reply_to or "",
        "priority": message.priority or 0,
        "delivery_mode": 2,
    }
    if sent_at is not None:
        properties["timestamp"] = int(sent_at.timestamp())
    return Envelope(body, content_type, content_encoding, headers, properties)


def encode_body(message: TaskMessage, value: Any, serializer: str, limits: Limits) -> tuple[bytes, str, str]:
    """Encode ``value``, the body of ``message``, like ``serialization.encode``.

    Also raise EncodeError if it exceeds the sender's ``limits``: workers would reject the message, and an error in the
    sender is more useful.
    """
    max_bytes = limits.max_body_bytes
    arguments = (*message.args, *message.kwargs.values())
    for each in arguments:
        if isinstance(each, (str, bytes)) and len(each) > max_bytes:  # fail fast: encoding it would take seconds
            raise _unsendable(message.task, _too_large(each, limits))
    is_plain = type(value) is tuple and not message.linked and are_plain(arguments)  # protocol 1 has a dict
    body, content_type, content_encoding = encode(value, serializer, is_plain=is_plain)
    try:
        if len(body) > max_bytes:
            raise _too_large(body, limits)
        is_json = content_type == JSON
        may_be_too_deep = True
        if is_json:  # most bodies are too short, or have too few brackets, to exceed the depth limit
            may_be_too_deep = len(body) > limits.max_depth and body.count(b"[") + body.count(b"{") > limits.max_depth
        if may_be_too_deep:
            check_depth(value, limits.max_depth, is_tree=is_json)
    except MalformedMessage as exc:
        raise _unsendable(message.task, exc) from None
    return body, content_type, content_encoding


def check_headers(task: str, envelope: Envelope, limits: Limits) -> None:
    """Raise EncodeError if an outgoing message has more headers than workers accept."""
    if len(envelope.headers) > limits.max_headers:
        raise _unsendable(task, _too_many_headers(envelope, limits))


def _unsendable(task: str, exc: MalformedMessage) -> EncodeError:
    return EncodeError(
        f"task {task} was not sent, because workers would refuse it: {exc.reason}. Send less data, such as a "
        "reference to it, or raise the limit in the settings of both workers and senders"
    )


def _too_large(body: bytes | str, limits: Limits) -> MalformedMessage:
    return MalformedMessage(
        f"body: expected at most {limits.max_body_bytes} bytes ([worker] max_body_bytes), got {len(body)}"
    )


def _too_many_headers(envelope: Envelope, limits: Limits) -> MalformedMessage:
    return MalformedMessage(
        f"headers: expected at most {limits.max_headers}, got {len(envelope.headers)} ([worker] max_headers)"
    )


def as_sent(envelope: Envelope) -> Envelope:
    """Return a received message without the headers that brokers add or act on, ready to be republished."""
    headers = envelope.headers
    if BROKER_HEADERS.isdisjoint(headers):
        return envelope
    return replace(envelope, headers={name: headers[name] for name in headers if name not in BROKER_HEADERS})


def _decode_body(envelope: Envelope, accept: Collection[str], limits: Limits) -> Any:
    body = envelope.body
    if len(body) > limits.max_body_bytes:
        raise _too_large(body, limits)
    compression = envelope.headers.get("compression")
    if compression:
        body = compressions.decompress(body, compression, limits.max_body_bytes)
    return decode(body, envelope.content_type, envelope.content_encoding, accept, limits.max_depth)


def _custom_headers(headers: Mapping[str, Any]) -> dict[str, Any]:
    if _RESERVED_HEADERS.issuperset(headers):  # fast path for the common case, three times as fast
        return {}
    return {name: value for name, value in headers.items() if name not in _RESERVED_HEADERS}


def _protocol_1_call(body: dict[str, Any]) -> tuple[Any, Any, Any]:
    return body.get("args"), body.get("kwargs"), body


_NO_LINKS = {"callbacks": None, "errbacks": None, "chain": None, "chord": None}  # Celery's embed for most tasks
_NO_TIME_LIMIT = [None, None]  # Celery's timelimit header for a task without a hard or a soft limit

# The optional texts in the headers and in the properties, by their names in TaskMessage
_TEXTS = ("root_id", "parent_id", "group", "origin", "argsrepr", "kwargsrepr", "shadow")
_TEXT_PROPERTIES = ("reply_to", "correlation_id")
# The other optional fields, each with its validator
_OPTIONAL: Sequence[tuple[str, Callable[[Any, str], Any]]] = (
    ("retries", integer),
    ("eta", point_in_time),
    ("group_index", integer),
    ("replaced_task_nesting", integer),
    ("stamped_headers", sequence),
    ("stamps", mapping),
)


def _read(  # noqa: PLR0912, PLR0915 - a helper would cost every message a call
    source: Mapping[str, Any], call: Sequence[Any], envelope: Envelope, protocol: int
) -> TaskMessage:
    """Build a TaskMessage from ``source``: the headers in protocol 2, the body in protocol 1.

    ``call`` is ``[args, kwargs, embed]``. Common values are checked inline and only the others go through the
    validators in ``fields``, which halves the time.
    """
    args, kwargs, embed = call
    get = source.get
    task_id = get("id")
    task = get("task")
    if not _is_plain(task_id) or len(task_id) > MAX_ID_BYTES:
        task_id = required_text(task_id, "id", _max_id_bytes(envelope))
    if not _is_plain(task):
        task = required_text(task, "task")
    if type(args) is not list and type(args) is not tuple:  # pickle keeps a tuple
        args = sequence(args, "args") or []
    if kwargs or type(kwargs) is not dict:
        kwargs = keyword_arguments(kwargs)

    message = TaskMessage(task_id, task, args, kwargs)
    # Assigning the other fields takes half the time of passing them to the constructor.
    message.protocol = protocol
    message.headers = _custom_headers(envelope.headers)
    message.content_type = envelope.content_type
    message.content_encoding = envelope.content_encoding
    _read_texts(message, source, _TEXTS)
    for name, read in _OPTIONAL:
        value = get(name)
        if value is not None and value is not getattr(message, name):  # a default, such as 0 retries, needs no check
            setattr(message, name, read(value, name))
    ignore_result = get("ignore_result")
    if ignore_result is not None and type(ignore_result) is not bool:
        ignore_result = flag(ignore_result, "ignore_result")
    message.ignore_result = ignore_result
    if not message.stamps:
        message.stamps = None
    if "taskset" in source and not message.group:  # its name in protocol 1
        message.group = text(get("taskset"), "group")
    expires = get("expires")
    if expires is not None:
        if protocol == 2:
            message.expires = point_in_time(expires, "expires")
        else:
            message.expires = expiry(expires, "expires")
    limits = get("timelimit")
    if limits is not None and limits != _NO_TIME_LIMIT:
        message.time_limit, message.soft_time_limit = time_limits(limits)

    message.sent_at = envelope.properties.get("timestamp")
    _read_texts(message, envelope.properties, _TEXT_PROPERTIES)
    message.reply_to = message.reply_to or None
    message.correlation_id = message.correlation_id or None
    priority = envelope.properties.get("priority")
    is_default_priority = priority == 0 and type(priority) is int
    if not is_default_priority:
        priority = priority_of(priority)
    message.priority = priority

    linked = None
    if embed != _NO_LINKS:
        linked = mapping(embed, "embed")
    if linked:
        get = linked.get
        message.callbacks = signatures(get("callbacks"), "callbacks")
        message.errbacks = signatures(get("errbacks"), "errbacks")
        message.chain = sequence(get("chain"), "chain")
        message.chord = mapping(get("chord"), "chord")
    return message


def _max_id_bytes(envelope: Envelope) -> int:
    """Return the limit for the task id. It doubles as a missing correlation id, and must then fit AMQP's limit."""
    if envelope.properties.get("correlation_id"):
        return MAX_RECEIVED_ID_BYTES
    return MAX_ID_BYTES


def _is_plain(value: Any) -> TypeGuard[str]:
    """Return whether ``required_text`` would return ``value`` unchanged."""
    return type(value) is str and value.isascii() and value.isprintable() and value != ""


def _read_texts(message: TaskMessage, source: Mapping[str, Any], names: Sequence[str]) -> None:
    for name in names:
        value = source.get(name)
        if value is None:
            continue
        if type(value) is not str or not value.isascii():
            value = text(value, name)
        elif value == message.id:
            value = message.id  # one string in memory instead of three
        setattr(message, name, value)


def _protocol_2_headers(message: TaskMessage) -> dict[str, Any]:
    """Return the required headers of protocol 2, and the optional ones that have a value.

    Celery's client always writes all of them, but each header costs RabbitMQ time: omitting the empty ones saves it a
    fifth for a typical message. Celery's workers treat a missing header as empty.
    """
    argsrepr = message.argsrepr
    if argsrepr is None:
        argsrepr = bounded_repr(message.args)
    kwargsrepr = message.kwargsrepr
    if kwargsrepr is None:
        kwargsrepr = bounded_repr(message.kwargs)
    headers: dict[str, Any] = {
        "lang": "py",
        "task": message.task,
        "id": message.id,
        "group": message.group,
        "timelimit": [message.time_limit, message.soft_time_limit],  # optional, but Celery tasks unpack it
        "root_id": message.root_id or message.id,
        "parent_id": message.parent_id,
        "argsrepr": argsrepr,
        "kwargsrepr": kwargsrepr,
        "origin": message.origin,
    }
    optional = {
        "shadow": message.shadow,
        "eta": _iso(message.eta),
        "expires": _iso(message.expires),
        "group_index": message.group_index,
        "retries": message.retries or None,
        "ignore_result": message.ignore_result,
        "replaced_task_nesting": message.replaced_task_nesting or None,
        "stamped_headers": message.stamped_headers or None,
        "stamps": message.stamps or None,
    }
    for name, value in optional.items():
        if value is not None:
            headers[name] = value
    return headers


def embed(message: TaskMessage) -> dict[str, Any]:
    """Return the ``embed`` part of a protocol 2 body: the work that follows the task."""
    return {
        "callbacks": message.callbacks,
        "errbacks": message.errbacks,
        "chain": message.chain,
        "chord": message.chord,
    }


def _protocol_1_body(message: TaskMessage) -> dict[str, Any]:
    return {
        "task": message.task,
        "id": message.id,
        "args": message.args,
        "kwargs": message.kwargs,
        "group": message.group,
        "group_index": message.group_index,
        "retries": message.retries,
        "eta": _iso(message.eta),
        "expires": _iso(message.expires),
        "utc": True,
        "callbacks": message.callbacks,
        "errbacks": message.errbacks,
        "timelimit": (message.time_limit, message.soft_time_limit),
        "taskset": message.group,
        "chord": message.chord,
    }


def _iso(when: datetime | None) -> str | None:
    if when is None:
        return None
    return when.isoformat()
