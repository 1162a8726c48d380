"""Monitoring events of workers, clients and tasks, in Celery's format.

The format follows celery.events.event and celery.events.dispatcher of Celery 5.7, and for node events
celery.worker.heartbeat and celery.worker.consumer.gossip. A ``worker-heartbeat`` event has the routing key
``worker.heartbeat``. Several events of one group (``task``) are sent as a list with the key ``task.multi``.

A buffered event is an unfinished JSON string: the fields that all events of a sender share are appended when it is
sent. Task events are formatted field by field, because json.dumps of a dict takes four times as long and every task has
three events.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from datetime import datetime
from json.encoder import encode_basestring_ascii as _quoted
from time import localtime, time, time_ns
from typing import Any

from greenworker.base.records import record
from greenworker.protocol.display import bounded_repr
from greenworker.protocol.fields import MAX_CLOCK, invalid, required_text
from greenworker.protocol.message import Envelope, TaskMessage

NODE_EVENT_PREFIX = "worker-"
MAX_INTERVAL = 86_400.0  # seconds between two heartbeats
MAX_NAME_BYTES = 255

type Event = dict[str, Any]
EncodedEvent = str  # the unfinished JSON of an outgoing event, starting with its type

_OPENING = '{"type":"'
_TASK_OPENING = f"{_OPENING}task-"

_to_json = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode


def encode_event(kind: str, fields: Mapping[str, Any]) -> EncodedEvent:
    """Encode an event of type ``kind``. Its ``timestamp`` is the current time unless ``fields`` has one.

    Raise TypeError, ValueError or RecursionError if a field is not JSON-serializable.
    """
    return _to_json({"type": kind, "timestamp": time()} | dict(fields) | {"type": kind})[:-1]


def is_task_event(event: EncodedEvent) -> bool:
    """Return whether the event belongs to the group "task"."""
    return event.startswith(_TASK_OPENING)


def encode_events(events: Sequence[EncodedEvent], hostname: str, pid: int, clock: int) -> tuple[str, Envelope]:
    """Return the routing key and message for events of one group. Their logical clocks count up from ``clock``."""
    shared = f',"hostname":{_quoted(hostname)},"pid":{pid},"utcoffset":{_utc_offset()!r},"clock":'
    texts = [f"{event}{shared}{at}}}" for at, event in enumerate(events, clock)]
    kind, single = _kind(events[0]), len(texts) == 1
    envelope = Envelope(
        texts[0] if single else f"[{','.join(texts)}]",
        "application/json",
        "utf-8",
        {"hostname": hostname},
        {"delivery_mode": 1},
    )
    return kind.replace("-", ".") if single else f"{kind.partition('-')[0]}.multi", envelope


def _kind(event: EncodedEvent) -> str:
    return event[len(_OPENING) : event.index('"', len(_OPENING))]


def _utc_offset() -> float:
    """Return Celery's ``utcoffset``: the number of hours that local time is behind UTC."""
    return -localtime().tm_gmtoff / 3600  # read each time: Django sets the zone after this module is imported


# --- Task events. The first three occur for every task, so they format times as integers with an exponent: formatting a
# float takes twice as long.


def task_received(message: TaskMessage) -> EncodedEvent:
    """Encode the event that a worker received ``message``."""
    args, kwargs = message.argsrepr, message.kwargsrepr
    return (
        f'{{"type":"task-received","timestamp":{time_ns()}e-9,'
        f'"uuid":{_quoted(message.id)},"name":{_quoted(message.shadow or message.task)},'
        f'"args":{_quoted(bounded_repr(message.args) if args is None else args)},'
        f'"kwargs":{_quoted(bounded_repr(message.kwargs) if kwargs is None else kwargs)},'
        f'"root_id":{_or_null(message.root_id)},"parent_id":{_or_null(message.parent_id)},'
        f'"retries":{message.retries},"eta":{_iso(message.eta)},"expires":{_iso(message.expires)}'
    )


def task_started(task_id: str) -> EncodedEvent:
    """Encode the event that a task is about to run."""
    return f'{{"type":"task-started","timestamp":{time_ns()}e-9,"uuid":{_quoted(task_id)}'


def task_succeeded(task_id: str, result_repr: str, runtime: float) -> EncodedEvent:
    """Encode the event that a task returned after ``runtime`` seconds."""
    return (
        f'{{"type":"task-succeeded","timestamp":{time_ns()}e-9,"uuid":{_quoted(task_id)},'
        f'"result":{_quoted(result_repr)},"runtime":{int(runtime * 1e6)}e-6'
    )


def task_failed(task_id: str, exception: BaseException | None, traceback: str) -> EncodedEvent:
    """Encode the event that a task raised ``exception``."""
    return _exception_event("task-failed", task_id, exception, traceback)


def task_retried(task_id: str, exception: BaseException | None, traceback: str) -> EncodedEvent:
    """Encode the event that a task will be retried because of ``exception``."""
    return _exception_event("task-retried", task_id, exception, traceback)


def task_revoked(task_id: str, *, terminated: bool, expired: bool) -> EncodedEvent:
    """Encode the event that a task was revoked or has expired."""
    fields = {"uuid": task_id, "terminated": terminated, "signum": None, "expired": expired}
    return encode_event("task-revoked", fields)


def task_rejected(task_id: str, *, requeue: bool) -> EncodedEvent:
    """Encode the event that a task's message was rejected, with or without a requeue."""
    return encode_event("task-rejected", {"uuid": task_id, "requeue": requeue})


def _exception_event(kind: str, task_id: str, exception: BaseException | None, traceback: str) -> EncodedEvent:
    return encode_event(kind, {"uuid": task_id, "exception": bounded_repr(exception), "traceback": traceback})


def _or_null(text: str | None) -> str:
    return "null" if text is None else _quoted(text)


def _iso(when: datetime | None) -> str:
    return "null" if when is None else f'"{when.isoformat()}"'


# --- Node events. They are validated strictly, because cluster membership and elections depend on them.


@record
class NodeEvent:
    """A node's event about itself. ``kind`` is its type, ``interval`` the seconds between heartbeats, if given."""

    kind: str
    hostname: str
    pid: int
    clock: int
    interval: float | None
    fields: Mapping[str, Any]

    @property
    def process(self) -> str:
        """The id of the node's process in elections. It changes when the node restarts."""
        return f"{self.hostname}.{self.pid}"

    def text(self, name: str) -> str:
        """Return a required text field. Raise MalformedMessage if it is missing or invalid."""
        return required_text(self.fields.get(name), name, MAX_NAME_BYTES)


def decode_node_event(payload: Any) -> NodeEvent:
    """Validate a decoded payload and return its event. Raise MalformedMessage if it is not a node event."""
    if not isinstance(payload, dict):
        raise invalid("event", "an object", payload)
    kind = required_text(payload.get("type"), "type", MAX_NAME_BYTES)
    if not kind.startswith(NODE_EVENT_PREFIX):
        raise invalid("type", f"{NODE_EVENT_PREFIX}...", kind)
    return NodeEvent(
        kind=kind,
        hostname=required_text(payload.get("hostname"), "hostname", MAX_NAME_BYTES),
        pid=_count(payload, "pid"),
        clock=_count(payload, "clock"),
        interval=_interval(payload.get("freq")),
        fields=payload,
    )


def _count(payload: Mapping[str, Any], name: str) -> int:
    value = payload.get(name) or 0  # old nodes send neither pid nor clock
    if type(value) is not int or not 0 <= value <= MAX_CLOCK:
        raise invalid(name, "an integer", value)
    return value


def _interval(value: Any) -> float | None:
    if value is None:
        return None
    if type(value) not in (int, float) or not math.isfinite(value) or value <= 0:
        raise invalid("freq", "a number of seconds above 0", value)
    return min(float(value), MAX_INTERVAL)
