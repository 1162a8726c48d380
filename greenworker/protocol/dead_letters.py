"""Dead letters: the message that goes to a dead-letter queue is what came, unchanged, with headers that say why it is
there. Read again, it says how often it was there before, and becomes the message that is sent once more.

Its history travels in one header, as JSON, so that every broker carries it and a second burial adds to it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from datetime import datetime
from typing import Any

from greenworker.base.records import record
from greenworker.errors import MalformedMessage
from greenworker.protocol.display import bounded_text
from greenworker.protocol.message import BROKER_HEADERS, Envelope, decode_task
from greenworker.protocol.redelivery import RETURNED, SENT_AGAIN

REASON_HEADER = "x-greenworker-reason"
KIND_HEADER = "x-greenworker-kind"
QUEUE_HEADER = "x-greenworker-queue"
AT_HEADER = "x-greenworker-at"
HOSTNAME_HEADER = "x-greenworker-hostname"
TRIES_HEADER = "x-greenworker-tries"  # how often its task was begun
WAS_PREFIX = "x-greenworker-was-"  # of headers that hold what was disarmed
CUT_HEADER = "x-greenworker-cut"  # names of headers that were too large to go with ours
BODY = "the body"  # in CUT_HEADER, for a letter whose body was too large
HISTORY_HEADER = "x-greenworker-history"
MAX_HISTORY = 10  # burials that are remembered, the latest ones

MALFORMED, UNSIGNED, UNKNOWN, REJECTED, CRASHED = "malformed", "unsigned", "unknown", "rejected", "crashed"
FOREIGN = "foreign"  # the kind of a letter that no greenworker buried

MAX_REASON_CHARS = 1000
MAX_HEADERS_CHARS = 64 * 1024  # RabbitMQ takes a header section only in one frame, 128 KiB by default

#: What would act on the message again instead of describing it, so each is kept under a name that nobody acts on:
#: the broker would drop it from the queue when its expiration is over, refuse another user's id (and close the
#: channel), and route copies to the queues in CC and BCC.
_DISARMED_PROPERTIES = ("expiration", "user_id")
_DISARMED_HEADERS = ("CC", "BCC")
_OF_THE_DELIVERY = ("delivery_tag", "delivery_info")

_OF_THE_BURIAL = frozenset({REASON_HEADER, KIND_HEADER, QUEUE_HEADER, AT_HEADER, HOSTNAME_HEADER, TRIES_HEADER})
_NOT_REVIVED = _OF_THE_BURIAL | BROKER_HEADERS | {SENT_AGAIN, RETURNED}  # for it is new work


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
    """``envelope`` for the dead-letter queue: its body untouched, and headers that say why it is there.

    ``queue`` is where it came from, ``kind`` malformed, unknown, rejected or another word to sort by, ``at`` aware UTC,
    ``tries`` how often its task was begun. Always persistent, whatever it was before. Never raises, whatever its
    headers hold.
    """
    headers, disarmed = _small_enough(envelope.headers), {}
    for name in _DISARMED_HEADERS:
        if name in headers:
            disarmed[f"{WAS_PREFIX}{name.lower()}"] = headers.pop(name)
    properties = {name: value for name, value in envelope.properties.items() if name not in _OF_THE_DELIVERY}
    for name in _DISARMED_PROPERTIES:
        if properties.get(name) is not None:
            disarmed[f"{WAS_PREFIX}{name}"] = properties[name]
        properties.pop(name, None)
    ours = {
        REASON_HEADER: bounded_text(reason, MAX_REASON_CHARS),
        KIND_HEADER: kind,
        QUEUE_HEADER: queue,
        AT_HEADER: at.isoformat(),
        HOSTNAME_HEADER: hostname,
        TRIES_HEADER: tries,
    }
    return replace(envelope, headers={**headers, **disarmed, **ours}, properties={**properties, "delivery_mode": 2})


def without_body(letter: Envelope) -> Envelope:
    """``letter`` for a broker that does not take so large a message: all but its body, whose size the reason tells."""
    headers = letter.headers
    reason = f"{headers[REASON_HEADER]} (its body of {len(letter.body)} bytes was too large for the dead-letter queue)"
    cut = ", ".join(name for name in (headers.get(CUT_HEADER), BODY) if name)
    return replace(letter, body=b"", headers={**headers, REASON_HEADER: reason, CUT_HEADER: cut})


def has_body(letter: Envelope) -> bool:
    """Whether ``letter`` has the body that it came with, so that it can be sent again."""
    return BODY not in str(letter.headers.get(CUT_HEADER)).split(", ")


def _small_enough(headers: Mapping[str, Any]) -> dict[str, Any]:
    """The headers, without the largest ones where all of them and ours might not fit into one frame."""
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
    except (RecursionError, ValueError):  # nested too deep, or a number of thousands of digits
        return MAX_HEADERS_CHARS


@record
class Burial:
    """Why, from which queue, when (ISO 8601), by which node, and after how many tries a message was buried."""

    kind: str
    reason: str
    queue: str
    at: str | None
    hostname: str | None
    tries: int


@record
class Buried:
    """A dead letter: its task's id (or one made of its body), the task's name if it has one, its burials, latest first.

    ``retries`` is the message's own count.
    """

    id: str
    task: str | None
    burials: Sequence[Burial]

    @property
    def burial(self) -> Burial:
        """The latest."""
        return self.burials[0]


def read_buried(envelope: Envelope, queue: str) -> Buried:
    """What is to be known of a letter in the dead-letter queue of ``queue``. Never raises, whatever it holds."""
    headers = envelope.headers
    burial = Burial(
        kind=_text(headers.get(KIND_HEADER)) or FOREIGN,
        reason=_text(headers.get(REASON_HEADER)) or _text(headers.get("x-first-death-reason")) or "not said",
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
            pass  # which is why it is here
    return Buried(task_id or _made_up_id(envelope), task, [burial, *_history(headers)])


def revived(envelope: Envelope, buried: Buried, sent_at: datetime) -> Envelope:
    """The message that it was before it was buried, with its history in a header, sent at ``sent_at`` (aware UTC).

    By its time workers know it for new work, though they may have finished with its id a moment ago. An ``expiration``
    does not come back: it would let the broker drop the message. ``expires`` counts as before.
    """
    history = json.dumps([asdict(burial) for burial in buried.burials[:MAX_HISTORY]])
    kept = {
        name: value
        for name, value in envelope.headers.items()
        if name not in _NOT_REVIVED and not name.startswith(WAS_PREFIX)
    }
    properties = {**envelope.properties, "timestamp": int(sent_at.timestamp())}
    return replace(envelope, headers={**kept, HISTORY_HEADER: history}, properties=properties)


def _history(headers: Mapping[str, Any]) -> list[Burial]:
    try:
        return [Burial(**each) for each in json.loads(headers[HISTORY_HEADER])]
    except (KeyError, TypeError, ValueError, RecursionError):  # none, or not ours
        return []


def _made_up_id(envelope: Envelope) -> str:
    body = envelope.body.encode("utf-8", "replace") if isinstance(envelope.body, str) else envelope.body
    import hashlib  # 0.6 MB, which most workers can do without

    return _text(envelope.properties.get("correlation_id")) or hashlib.sha256(body).hexdigest()[:32]


def _text(value: Any) -> str | None:
    return value if isinstance(value, str) and value else None


def _count(value: Any) -> int:
    return value if isinstance(value, int) else 0
