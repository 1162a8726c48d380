"""Events that workers and clients send about themselves and their tasks, in Celery's format: one, or a list of them.

Source of the format: celery.events.event and celery.events.dispatcher, and for events of nodes celery.worker.heartbeat
and celery.worker.consumer.gossip, of Celery 5.7. An event ``worker-heartbeat`` has
the routing key ``worker.heartbeat``; several of one group (``task``) travel as a list with the key ``task.multi``.

An event waits as text: its JSON up to what all events of a sender share, which is added when they are sent. The text is
written field by field: json.dumps of a mapping takes four times as long, and every task has three events.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from datetime import datetime
from json.encoder import encode_basestring_ascii as _quoted
from time import altzone, localtime, time, time_ns, timezone
from typing import Any

from greenworker.base.records import record
from greenworker.protocol.display import bounded_repr
from greenworker.protocol.fields import MAX_CLOCK, required_text, wrong
from greenworker.protocol.message import Envelope, TaskMessage

EXCHANGE = "celeryev"
OF_NODES = "worker-"
LONGEST_INTERVAL = 86_400.0  # seconds between two heartbeats
MAX_NAME_BYTES = 255

Event = dict[str, Any]
EncodedEvent = str  # an event on its way out: the beginning of its JSON, which its type opens

_OPENING = '{"type":"'
_OF_TASK = f"{_OPENING}task-"

_to_json = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode


def encode_event(kind: str, fields: Mapping[str, Any]) -> EncodedEvent:
    """Any event, which happens now unless ``fields`` have another ``timestamp``. ``kind`` is its type.

    Raises TypeError, ValueError or RecursionError for what JSON cannot hold.
    """
    return _to_json({"type": kind, "timestamp": time()} | dict(fields) | {"type": kind})[:-1]


def is_of_task(event: EncodedEvent) -> bool:
    """Whether it is of the group "task"."""
    return event.startswith(_OF_TASK)


def encode_events(events: Sequence[EncodedEvent], hostname: str, pid: int, clock: int) -> tuple[str, Envelope]:
    """Routing key and message of events of one group. ``clock`` is the logical time of the first, each has its own."""
    shared = f',"hostname":{_quoted(hostname)},"pid":{pid},"utcoffset":{_utc_offset()!r},"clock":'
    texts = [f"{event}{shared}{at}}}" for at, event in enumerate(events, clock)]
    kind, alone = _kind(events[0]), len(texts) == 1
    envelope = Envelope(
        texts[0] if alone else f"[{','.join(texts)}]",
        "application/json",
        "utf-8",
        {"hostname": hostname},
        {"delivery_mode": 1},
    )
    return kind.replace("-", ".") if alone else f"{kind.partition('-')[0]}.multi", envelope


def _kind(event: EncodedEvent) -> str:
    return event[len(_OPENING) : event.index('"', len(_OPENING))]


def _utc_offset() -> float:
    """What Celery sends as ``utcoffset``: hours that this machine's local time is behind UTC."""
    return (altzone if localtime().tm_isdst else timezone) / 3600


# --- the events of a task. The first three, which every task has, write times as whole numbers with an exponent: a
# fraction takes twice as long.


def task_received(message: TaskMessage) -> EncodedEvent:
    """A worker has taken ``message``."""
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
    """Its body is about to run."""
    return f'{{"type":"task-started","timestamp":{time_ns()}e-9,"uuid":{_quoted(task_id)}'


def task_succeeded(task_id: str, result: Any, runtime: float) -> EncodedEvent:
    """It returned ``result``, after ``runtime`` seconds."""
    return (
        f'{{"type":"task-succeeded","timestamp":{time_ns()}e-9,"uuid":{_quoted(task_id)},'
        f'"result":{_quoted(bounded_repr(result))},"runtime":{int(runtime * 1e6)}e-6'
    )


def task_failed(task_id: str, exception: BaseException | None, traceback: str) -> EncodedEvent:
    """It raised ``exception``."""
    return _raised("task-failed", task_id, exception, traceback)


def task_retried(task_id: str, exception: BaseException | None, traceback: str) -> EncodedEvent:
    """It will be tried again, because of ``exception``."""
    return _raised("task-retried", task_id, exception, traceback)


def task_revoked(task_id: str, *, terminated: bool, expired: bool) -> EncodedEvent:
    """It is not wanted any more."""
    fields = {"uuid": task_id, "terminated": terminated, "signum": None, "expired": expired}
    return encode_event("task-revoked", fields)


def task_rejected(task_id: str, *, requeue: bool) -> EncodedEvent:
    """Its message was refused, for good or to come again."""
    return encode_event("task-rejected", {"uuid": task_id, "requeue": requeue})


def _raised(kind: str, task_id: str, exception: BaseException | None, traceback: str) -> EncodedEvent:
    return encode_event(kind, {"uuid": task_id, "exception": bounded_repr(exception), "traceback": traceback})


def _or_null(text: str | None) -> str:
    return "null" if text is None else _quoted(text)


def _iso(moment: datetime | None) -> str:
    return "null" if moment is None else f'"{moment.isoformat()}"'


# --- events of nodes about themselves, read strictly: a table of nodes or an election is fed with them.


@record
class NodeEvent:
    """``kind`` is the type, such as ``worker-heartbeat``; ``interval`` the seconds between heartbeats, if it says."""

    kind: str
    hostname: str
    pid: int
    clock: int
    interval: float | None
    fields: Mapping[str, Any]

    @property
    def process(self) -> str:
        """The node's process, as elections name it: one that was started again is another."""
        return f"{self.hostname}.{self.pid}"

    def text(self, name: str) -> str:
        """A field that must be there. Raises MalformedMessage."""
        return required_text(self.fields.get(name), name, MAX_NAME_BYTES)


def decode_node_event(payload: Any) -> NodeEvent:
    """The event that a decoded message holds. Raises MalformedMessage for anything else."""
    if not isinstance(payload, dict):
        raise wrong("event", "an object", payload)
    kind = required_text(payload.get("type"), "type", MAX_NAME_BYTES)
    if not kind.startswith(OF_NODES):
        raise wrong("type", f"{OF_NODES}...", kind)
    return NodeEvent(
        kind=kind,
        hostname=required_text(payload.get("hostname"), "hostname", MAX_NAME_BYTES),
        pid=_count(payload, "pid"),
        clock=_count(payload, "clock"),
        interval=_interval(payload.get("freq")),
        fields=payload,
    )


def _count(payload: Mapping[str, Any], name: str) -> int:
    value = payload.get(name) or 0  # old nodes send neither
    if type(value) is not int or not 0 <= value <= MAX_CLOCK:
        raise wrong(name, "a whole number", value)
    return value


def _interval(value: Any) -> float | None:
    if value is None:
        return None
    if type(value) not in (int, float) or not math.isfinite(value) or value <= 0:
        raise wrong("freq", "a number of seconds above 0", value)
    return min(float(value), LONGEST_INTERVAL)
