"""The format of dead letters: the original message, unchanged, plus headers that say why it was dead-lettered.

A dead letter can be turned back into the original message and requeued. Its history then travels in a single JSON
header, which every broker can carry and which grows if the message is dead-lettered again.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from datetime import datetime
from typing import Any

from greenworker.base.records import record
from greenworker.errors import MalformedMessage
from greenworker.protocol.attempts import EARLIER_ATTEMPTS, earlier_attempts
from greenworker.protocol.display import bounded_text
from greenworker.protocol.message import BROKER_HEADERS, Envelope, decode_task
from greenworker.protocol.redaction import mask_error
from greenworker.protocol.redelivery import RETURNED, SENT_AGAIN

REASON_HEADER = "x-greenworker-reason"
KIND_HEADER = "x-greenworker-kind"
QUEUE_HEADER = "x-greenworker-queue"
AT_HEADER = "x-greenworker-at"
HOSTNAME_HEADER = "x-greenworker-hostname"
TRIES_HEADER = "x-greenworker-tries"  # how many times the task was started
WAS_PREFIX = "x-greenworker-was-"  # prefix of the headers that preserve neutralized fields
CUT_HEADER = "x-greenworker-cut"  # names of the headers that were dropped to make room for ours
BODY = "the body"  # listed in CUT_HEADER if the body was too large, or had hidden arguments
HISTORY_HEADER = "x-greenworker-history"
MAX_HISTORY = 10  # only this many of the latest records are kept

MALFORMED, UNSIGNED, UNKNOWN, REJECTED, CRASHED = "malformed", "unsigned", "unknown", "rejected", "crashed"
FOREIGN = "foreign"  # the kind of a message that something other than greenworker dead-lettered

MAX_REASON_CHARS = 1000
MAX_HEADERS_CHARS = 64 * 1024  # RabbitMQ requires all headers to fit in one frame, 128 KiB by default

# Fields that the broker would act on again, so they are moved to headers with WAS_PREFIX. It would drop the message at
# its expiration, reject another user's id (and close the channel), and route copies to the queues in CC and BCC.
_NEUTRALIZED_PROPERTIES = ("expiration", "user_id")
_NEUTRALIZED_HEADERS = ("CC", "BCC")
_DELIVERY_PROPERTIES = ("delivery_tag", "delivery_info")

_DEATH_HEADERS = frozenset({REASON_HEADER, KIND_HEADER, QUEUE_HEADER, AT_HEADER, HOSTNAME_HEADER, TRIES_HEADER})
# Dropped on requeue, because the message then counts as new work.
_DROPPED_ON_REQUEUE = _DEATH_HEADERS | BROKER_HEADERS | {SENT_AGAIN, RETURNED}


def dead_letter(
    envelope: Envelope,
    *,
    queue: str,
    reason: str,
    kind: str,
    at: datetime,
    hostname: str | None = None,
    tries: int = 0,
) -> Envelope:
    """Return ``envelope`` as a dead letter: the same body, plus headers that say why it was dead-lettered.

    ``queue`` is the queue it came from, ``kind`` a category such as malformed, unknown or rejected, ``at`` an aware UTC
    time, and ``tries`` how many times its task was started. The result is always persistent. Never raises, whatever the
    headers contain.
    """
    headers, neutralized = _fit_headers(envelope.headers), {}
    for name in _NEUTRALIZED_HEADERS:
        if name in headers:
            neutralized[f"{WAS_PREFIX}{name.lower()}"] = headers.pop(name)
    properties = {name: value for name, value in envelope.properties.items() if name not in _DELIVERY_PROPERTIES}
    for name in _NEUTRALIZED_PROPERTIES:
        if properties.get(name) is not None:
            neutralized[f"{WAS_PREFIX}{name}"] = properties[name]
        properties.pop(name, None)
    ours = {
        REASON_HEADER: bounded_text(mask_error(reason), MAX_REASON_CHARS),
        KIND_HEADER: kind,
        QUEUE_HEADER: queue,
        AT_HEADER: at.isoformat(),
        HOSTNAME_HEADER: hostname,
        TRIES_HEADER: tries,
    }
    return replace(envelope, headers={**headers, **neutralized, **ours}, properties={**properties, "delivery_mode": 2})


def without_body(envelope: Envelope) -> Envelope:
    """Return a dead letter without its body, for a broker that rejects it as too large. The reason records the size."""
    headers, size = envelope.headers, len(envelope.body)
    reason = f"{headers[REASON_HEADER]} (its body of {size} bytes was too large for the dead-letter queue)"
    return cut_body(replace(envelope, headers={**headers, REASON_HEADER: reason}))


def cut_body(envelope: Envelope) -> Envelope:
    """Return a dead letter without its body, and with a header that says so."""
    cut = ", ".join(name for name in (envelope.headers.get(CUT_HEADER), BODY) if name)
    return replace(envelope, body=b"", headers={**envelope.headers, CUT_HEADER: cut})


def has_body(envelope: Envelope) -> bool:
    """Return whether a dead letter still has its original body, so that it can be requeued."""
    return BODY not in str(envelope.headers.get(CUT_HEADER)).split(", ")


def _fit_headers(headers: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of ``headers``, dropping the largest ones until the rest and ours are sure to fit in one frame."""
    sizes = {name: len(str(name)) + _size(value) for name, value in headers.items()}
    total = sum(sizes.values())
    kept, cut = dict(headers), list[str]()
    for name in sorted(sizes, key=sizes.__getitem__, reverse=True):
        if total <= MAX_HEADERS_CHARS:
            break
        total -= sizes[name]
        del kept[name]
        cut.append(bounded_text(str(name), 100))
    if cut:
        kept[CUT_HEADER] = bounded_text(", ".join(cut), MAX_REASON_CHARS)
    return kept


def _size(value: Any) -> int:
    try:
        return len(value) if isinstance(value, (str, bytes)) else len(repr(value))
    except (RecursionError, ValueError):  # nested too deeply, or an integer with thousands of digits
        return MAX_HEADERS_CHARS


@record
class DeathRecord:
    """One dead-lettering of a message: why, from which queue, when (ISO 8601), by which node, after how many tries."""

    kind: str
    reason: str
    queue: str
    at: str | None
    hostname: str | None
    tries: int


@record
class DeadLetterInfo:
    """A summary of a dead letter.

    ``id`` is the task id, or a digest of the body if there is none. ``deaths`` has the latest record first.
    """

    id: str
    task: str | None
    deaths: Sequence[DeathRecord]

    @property
    def last_death(self) -> DeathRecord:
        """The latest record."""
        return self.deaths[0]


def read_dead_letter(envelope: Envelope, queue: str) -> DeadLetterInfo:
    """Summarize a message from the dead-letter queue of ``queue``. Never raises, whatever the message contains."""
    headers = envelope.headers
    death = DeathRecord(
        kind=_text(headers.get(KIND_HEADER)) or FOREIGN,
        reason=_text(headers.get(REASON_HEADER)) or _text(headers.get("x-first-death-reason")) or "no reason given",
        queue=_text(headers.get(QUEUE_HEADER)) or _text(headers.get("x-first-death-queue")) or queue,
        at=_text(headers.get(AT_HEADER)),
        hostname=_text(headers.get(HOSTNAME_HEADER)),
        tries=_count(headers.get(TRIES_HEADER)),
    )
    task_id, task = _text(headers.get("id")), _text(headers.get("task"))
    if task is None:
        try:
            message = decode_task(envelope, ("json",))  # protocol 1 has both in the body
            task_id, task = message.id, message.task
        except MalformedMessage:
            pass  # probably why it was dead-lettered
    deaths = [death, *_history(headers)]
    masked = [replace(each, reason=mask_error(str(each.reason))) for each in deaths]  # older versions masked none
    return DeadLetterInfo(task_id or _fallback_id(envelope), task, masked)


def for_requeue(envelope: Envelope, info: DeadLetterInfo, sent_at: datetime) -> Envelope:
    """Turn a dead letter back into the original message, with its history in a header.

    ``sent_at`` (aware UTC) becomes its timestamp, so workers treat it as new work even if they have just finished a
    message with the same id. ``expiration`` is not restored, because it would let the broker drop the message.
    ``expires`` still applies.
    """
    history = json.dumps([asdict(death) for death in info.deaths[:MAX_HISTORY]])
    kept = {
        name: value
        for name, value in envelope.headers.items()
        if name not in _DROPPED_ON_REQUEUE and not name.startswith(WAS_PREFIX)
    }
    if info.last_death.tries:  # it has run, and keeps its count of retries
        kept[EARLIER_ATTEMPTS] = earlier_attempts(kept) + 1
    properties = {**envelope.properties, "timestamp": int(sent_at.timestamp())}
    return replace(envelope, headers={**kept, HISTORY_HEADER: history}, properties=properties)


def _history(headers: Mapping[str, Any]) -> list[DeathRecord]:
    try:
        return [DeathRecord(**each) for each in json.loads(headers[HISTORY_HEADER])]
    except (KeyError, TypeError, ValueError, RecursionError):  # missing, or not written by greenworker
        return []


def _fallback_id(envelope: Envelope) -> str:
    body = envelope.body.encode("utf-8", "replace") if isinstance(envelope.body, str) else envelope.body
    import hashlib  # takes 0.6 MB, and most workers never need it

    return _text(envelope.properties.get("correlation_id")) or hashlib.sha256(body).hexdigest()[:32]


def _text(value: Any) -> str | None:
    return value if isinstance(value, str) and value else None


def _count(value: Any) -> int:
    return value if isinstance(value, int) else 0
