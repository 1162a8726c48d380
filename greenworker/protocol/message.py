"""A task's message: the Envelope that brokers carry, the TaskMessage that it stands for, and the ways between the two.

The rules this file keeps: what is wrong with a message is a MalformedMessage with a reason that a person can act on,
never another exception; headers that are not the protocol's come through, so that a message that is sent again (a
retry, a parked ETA) loses nothing; and the work one message can cause is bounded.

Formats: Celery's task protocol 1 (one mapping in the body) and 2 (headers, and ``[args, kwargs, embed]`` in the body),
as celery.app.amqp of Celery 5.7 writes them.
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
from greenworker.protocol.display import bounded_repr, shown
from greenworker.protocol.fields import (
    MAX_ID_BYTES,
    MAX_RECEIVED_ID_BYTES,
    expiry,
    flag,
    keyword_arguments,
    mapping,
    point_in_time,
    priority_of,
    required_text,
    sequence,
    signatures,
    text,
    time_limits,
    whole_number,
    wrong,
)
from greenworker.protocol.serialization import (
    JSON,
    MAX_DEPTH,
    QUICK_REFUSALS,
    check_depth,
    decode,
    encode,
    quick_json,
)

MAX_BODY_BYTES = 128 * 1024 * 1024
MAX_HEADERS = 1000

#: Headers that the protocol itself uses; all others are the sender's own.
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
#: Headers that brokers add or act on. Sent again they would say something untrue. With CC and BCC (RabbitMQ's
#: sender-selected distribution) a copy would go to other queues. And RabbitMQ drops, without a word, what waits in a
#: delay queue and has the x-death of an earlier wait there: it takes that for a circle of dead letters.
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
_NOT_THE_SENDERS = PROTOCOL_HEADERS | BROKER_HEADERS

_NO_TASK = (
    "expected the header 'task' with the task's name (protocol 2), or a body that is a mapping with 'task' (protocol 1)"
)


@dataclass(slots=True)
class Envelope:
    """A message as a broker carries it. ``properties`` have kombu's names: correlation_id, reply_to, priority, ...

    Nobody changes one: a frozen class would see to that, and take 1 us more for each message.
    """

    body: bytes | str
    content_type: str | None
    content_encoding: str | None
    headers: Mapping[str, Any]
    properties: Mapping[str, Any]


class HasLimits(Protocol):
    """The section [worker] of the settings, which this layer does not know."""

    @property
    def max_body_bytes(self) -> int: ...

    @property
    def max_headers(self) -> int: ...

    @property
    def max_depth(self) -> int: ...


@record
class Limits:
    """What a message may have at most: bytes of its body (unpacked too), headers, levels of nesting in its body."""

    max_body_bytes: int = MAX_BODY_BYTES
    max_headers: int = MAX_HEADERS
    max_depth: int = MAX_DEPTH

    @classmethod
    def of(cls, worker: HasLimits) -> Limits:
        """What the settings say in their section [worker]."""
        return cls(worker.max_body_bytes, worker.max_headers, worker.max_depth)


DEFAULT_LIMITS = Limits()
_ANY_SIZE = Limits(sys.maxsize, sys.maxsize, sys.maxsize)  # for what was found to be within the limits before


@dataclass(slots=True)
class TaskMessage:
    """One call of a task. To send it again: ``encode_task(dataclasses.replace(message, retries=..., eta=...))``."""

    id: str
    task: str
    args: list[Any] | tuple[Any, ...] = ()
    kwargs: dict[str, Any] = field(default_factory=dict)
    retries: int = 0
    eta: datetime | None = None  # aware UTC, as is expires
    expires: datetime | None = None
    time_limit: float | None = None  # seconds; None: what the task or the settings say
    soft_time_limit: float | None = None
    root_id: str | None = None
    parent_id: str | None = None
    group: str | None = None
    group_index: int | None = None
    origin: str | None = None
    shadow: str | None = None
    ignore_result: bool | None = None  # None: what the task says
    reply_to: str | None = None
    correlation_id: str | None = None
    callbacks: list[Any] | None = None
    errbacks: list[Any] | None = None
    chain: list[Any] | None = None
    chord: dict[str, Any] | None = None
    argsrepr: str | None = None
    kwargsrepr: str | None = None
    headers: dict[str, Any] = field(default_factory=dict)  # the sender's own, without the protocol's and the broker's
    priority: int | None = None
    replaced_task_nesting: int = 0
    stamped_headers: list[Any] | None = None
    stamps: dict[str, Any] | None = None
    protocol: int = 2
    content_type: str | None = None
    content_encoding: str | None = None
    # The property ``timestamp`` as it came, if any: it tells a message that comes again from another one of its id.
    sent_at: Any = field(default=None, compare=False)

    @property
    def linked(self) -> bool:
        """Whether anything follows the task: links, errbacks, the rest of a chain, a chord."""
        return bool(self.callbacks or self.errbacks or self.chain or self.chord)


def decode_task(envelope: Envelope, accept: Collection[str], limits: Limits = DEFAULT_LIMITS) -> TaskMessage:
    """What ``envelope`` asks for, be it of protocol 1 or 2 or of the hybrid that Celery 3.1 sent for a while.

    ``accept`` has the serializers, by name or content type, that may be decoded. Raises MalformedMessage for everything
    that is wrong, and nothing else.
    """
    headers = envelope.headers
    if len(headers) > limits.max_headers:
        raise _too_many_headers(envelope, limits)
    body = _decode_body(envelope, accept, limits)
    if "task" in headers:
        if isinstance(body, dict):
            return _read({**body, **headers}, _call_of_protocol_1(body), envelope, 1)
        if not isinstance(body, (list, tuple)) or len(body) != 3:
            raise wrong("body", "[args, kwargs, embed]", body)
        return _read(headers, body, envelope, 2)
    if isinstance(body, dict) and "task" in body:
        return _read(body, _call_of_protocol_1(body), envelope, 1)
    raise MalformedMessage(f"no task: {_NO_TASK}; got headers {bounded_repr(list(headers), 120)}, body {shown(body)}")


def decode_again(envelope: Envelope, message: TaskMessage) -> TaskMessage:
    """What ``envelope`` asks for, which ``message`` was made of once. Its task may have changed the lists in that."""
    return decode_task(envelope, {JSON, message.content_type or JSON}, _ANY_SIZE)


def readable_part(envelope: Envelope) -> TaskMessage | None:
    """What a malformed message tells of the task that somebody may wait for; None if not even its id can be read."""
    headers, properties = envelope.headers, envelope.properties
    try:
        task_id = required_text(headers.get("id") or properties.get("correlation_id"), "id", _max_id_bytes(envelope))
        message = TaskMessage(task_id, text(headers.get("task"), "task") or "", [], {})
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
    """The envelope that carries ``message``, in Celery's task protocol 2 or 1; ``message.protocol`` is not looked at.

    Protocol 1 has no place for chain, root_id, parent_id, origin, ignore_result, shadow and stamps: they are left out.
    Unlike Celery's, a message that expires has no ``expiration`` property: with it the broker would drop the message
    silently, without it a worker sees it and stores the result REVOKED.
    ``sent_at`` becomes the property ``timestamp``, in whole seconds, as AMQP has it.
    Raises EncodeError for a value that cannot be encoded, for one that ``limits`` do not allow, and for a serializer or
    compression that is not there.
    """
    headers = _senders_own(message.headers)
    if protocol == 2:
        headers |= _headers_of_protocol_2(message)
        value: Any = (message.args, message.kwargs, embed(message))
    elif protocol == 1:
        value = _body_of_protocol_1(message)
    else:
        raise EncodeError(f"task protocol: expected 1 or 2, got {shown(protocol)}")
    body, content_type, content_encoding = encode_body(message, value, serializer, limits or _ANY_SIZE)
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
    """``value``, the body of ``message``, encoded as by ``serialization.encode``.

    Raises EncodeError, also for what workers would refuse for its size: its sender can be told best. ``limits`` are
    those of the sender's own settings.
    """
    most = limits.max_body_bytes
    for each in (*message.args, *message.kwargs.values()):
        if isinstance(each, (str, bytes)) and len(each) > most:  # to encode it would take seconds
            raise _unsendable(message.task, _too_large(each, limits))
    encoded = body, content_type, _ = encode(value, serializer)
    try:
        if len(body) > most:
            raise _too_large(body, limits)
        # Most bodies are so short, or have so few brackets, that they cannot be nested too deeply.
        if content_type != JSON or (
            len(body) > limits.max_depth and body.count(b"[") + body.count(b"{") > limits.max_depth
        ):
            check_depth(value, limits.max_depth, is_tree=content_type == JSON)
    except MalformedMessage as exc:
        raise _unsendable(message.task, exc) from None
    return encoded


def check_headers(task: str, envelope: Envelope, limits: Limits) -> None:
    """Raises EncodeError if a message that is ready to be sent has more headers than workers take."""
    if len(envelope.headers) > limits.max_headers:
        raise _unsendable(task, _too_many_headers(envelope, limits))


def _unsendable(task: str, exc: MalformedMessage) -> EncodeError:
    return EncodeError(
        f"task {task} is not sent, for workers would refuse it: {exc.reason}. Send less, such as where the data is, or "
        "raise that limit in the settings of workers and senders"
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
    """A message as it came, to be put on a queue again: without the headers that brokers add or act on."""
    headers = envelope.headers
    if BROKER_HEADERS.isdisjoint(headers):
        return envelope
    return replace(envelope, headers={name: headers[name] for name in headers if name not in BROKER_HEADERS})


def _decode_body(envelope: Envelope, accept: Collection[str], limits: Limits) -> Any:
    body = envelope.body
    if len(body) > limits.max_body_bytes:
        raise _too_large(body, limits)
    packed = envelope.headers.get("compression")
    if packed:
        body = compressions.decompress(body, packed, limits.max_body_bytes)
    elif (
        quick_json is not None
        and len(body) <= limits.max_depth  # so it cannot be nested too deeply
        and envelope.content_type == JSON
        and envelope.content_encoding == "utf-8"
        and "json" in accept
        and type(body) is bytes
        and b"__type__" not in body
        and b"\\u00" not in body
    ):
        try:
            return quick_json(body)
        except QUICK_REFUSALS:
            pass  # ``decode`` reads what msgspec cannot, or says what is wrong
    return decode(body, envelope.content_type, envelope.content_encoding, accept, limits.max_depth)


def _senders_own(headers: Mapping[str, Any]) -> dict[str, Any]:
    if _NOT_THE_SENDERS.issuperset(headers):  # the ordinary message, at a third of the time
        return {}
    return {name: value for name, value in headers.items() if name not in _NOT_THE_SENDERS}


def _call_of_protocol_1(body: dict[str, Any]) -> tuple[Any, Any, Any]:
    return body.get("args"), body.get("kwargs"), body


_NO_LINKS = {"callbacks": None, "errbacks": None, "chain": None, "chord": None}  # what Celery sends with most tasks
_NO_TIME_LIMIT = [None, None]

# What a message may say besides id, task and call, by the names of TaskMessage, and who reads it.
_OPTIONAL: Sequence[tuple[str, Callable[[Any, str], Any]]] = (
    ("root_id", text),
    ("parent_id", text),
    ("group", text),
    ("origin", text),
    ("argsrepr", text),
    ("kwargsrepr", text),
    ("shadow", text),
    ("retries", whole_number),
    ("eta", point_in_time),
    ("group_index", whole_number),
    ("replaced_task_nesting", whole_number),
    ("stamped_headers", sequence),
    ("stamps", mapping),
)
_OF_PROPERTIES: Sequence[tuple[str, Callable[[Any, str], Any]]] = (
    ("reply_to", text),
    ("correlation_id", text),
)


def _read(found: Mapping[str, Any], call: Sequence[Any], envelope: Envelope, protocol: int) -> TaskMessage:
    """The message whose fields are in ``found`` (headers of protocol 2, body of protocol 1).

    ``call`` is ``[args, kwargs, embed]``. An ordinary value is recognised here, and ``fields`` reads only the others:
    that halves the time.
    """
    args, kwargs, embed = call
    get = found.get
    task_id, task = get("id"), get("task")
    if not (_is_plain(task_id) and len(task_id) <= MAX_ID_BYTES):
        task_id = required_text(task_id, "id", _max_id_bytes(envelope))
    if not _is_plain(task):
        task = required_text(task, "task")
    message = TaskMessage(
        task_id,
        task,
        args if type(args) is list else sequence(args, "args") or [],
        keyword_arguments(kwargs) if kwargs or type(kwargs) is not dict else kwargs,
    )
    # All others are set and not given, which takes half the time.
    message.protocol = protocol
    message.headers = _senders_own(envelope.headers)
    message.content_type, message.content_encoding = envelope.content_type, envelope.content_encoding
    _read_optional(message, found, _OPTIONAL)
    ignored = get("ignore_result")
    message.ignore_result = ignored if ignored is None or type(ignored) is bool else flag(ignored, "ignore_result")
    if not message.stamps:
        message.stamps = None
    if "taskset" in found:
        message.group = message.group or text(get("taskset"), "group")
    expires, limits = get("expires"), get("timelimit")
    if expires is not None:
        message.expires = (point_in_time if protocol == 2 else expiry)(expires, "expires")
    if limits is not None and limits != _NO_TIME_LIMIT:
        message.time_limit, message.soft_time_limit = time_limits(limits)
    message.sent_at = envelope.properties.get("timestamp")
    _read_optional(message, envelope.properties, _OF_PROPERTIES)
    message.reply_to, message.correlation_id = message.reply_to or None, message.correlation_id or None
    priority = envelope.properties.get("priority")
    message.priority = priority if priority == 0 and type(priority) is int else priority_of(priority)
    if embed != _NO_LINKS and (linked := mapping(embed, "embed")):  # what Celery sends with most tasks
        get = linked.get
        message.callbacks = signatures(get("callbacks"), "callbacks")
        message.errbacks = signatures(get("errbacks"), "errbacks")
        message.chain = sequence(get("chain"), "chain")
        message.chord = mapping(get("chord"), "chord")
    return message


def _max_id_bytes(envelope: Envelope) -> int:
    """Retries and replies need a correlation id that fits the broker. If the message has none, its id serves as one."""
    return MAX_RECEIVED_ID_BYTES if envelope.properties.get("correlation_id") else MAX_ID_BYTES


def _is_plain(value: Any) -> TypeGuard[str]:
    """Whether it is text that ``required_text`` would return as it is."""
    return type(value) is str and value.isascii() and value.isprintable() and value != ""


def _read_optional(
    message: TaskMessage, found: Mapping[str, Any], fields: Sequence[tuple[str, Callable[[Any, str], Any]]]
) -> None:
    for name, read in fields:
        value = found.get(name)
        if value is not None:
            plain = read is text and type(value) is str and value.isascii()
            setattr(message, name, value if plain else read(value, name))


def _headers_of_protocol_2(message: TaskMessage) -> dict[str, Any]:
    """What the protocol demands, and of what it calls optional, all that says something.

    Celery's client always writes all of it. Each header costs RabbitMQ time: without those that say nothing, an
    ordinary message takes it a fifth less. Celery's workers take a header that is missing for one that says nothing.
    """
    argsrepr, kwargsrepr = message.argsrepr, message.kwargsrepr
    headers: dict[str, Any] = {
        "lang": "py",
        "task": message.task,
        "id": message.id,
        "group": message.group,
        "timelimit": [message.time_limit, message.soft_time_limit],  # optional, too, but tasks in Celery unpack it
        "root_id": message.root_id or message.id,
        "parent_id": message.parent_id,
        "argsrepr": bounded_repr(message.args) if argsrepr is None else argsrepr,
        "kwargsrepr": bounded_repr(message.kwargs) if kwargsrepr is None else kwargsrepr,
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
    """What follows the task, as the body of protocol 2 has it."""
    return {
        "callbacks": message.callbacks,
        "errbacks": message.errbacks,
        "chain": message.chain,
        "chord": message.chord,
    }


def _body_of_protocol_1(message: TaskMessage) -> dict[str, Any]:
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


def _iso(moment: datetime | None) -> str | None:
    return None if moment is None else moment.isoformat()
