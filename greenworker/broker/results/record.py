"""Records, the encoded results that the writer handles, and the replacements for results that cannot be stored."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime

from greenworker.errors import EncodeError, ResultsError, UnstorableResultError
from greenworker.protocol.display import bounded_repr, bounded_text
from greenworker.protocol.results import EXCEPTION_STATES, FAILURE, SUCCESS, ResultMeta, encode_exception, encode_meta
from greenworker.protocol.serialization import encode

MAX_REASON_CHARS = 1_000


class RefusedRecordError(ResultsError):
    """The store has permanently rejected this record. ``args[0]`` is the reason."""


@dataclass(slots=True, eq=False)
class Part:
    """A finished part of a chord. The store sets the last two fields when it counts the part: see groups.py."""

    group: str
    task_id: str
    index: int | None
    claimed: bool = False
    sized: bool = True  # False if the store does not know the chord's size


@dataclass(slots=True, eq=False)
class Record:
    """An encoded result. ``document`` has ``size`` bytes, and is None while it is in the spill file.

    ``meta`` omits the result and the traceback, which are in the document. The writer calls ``stored`` once the record
    is in the store.
    """

    meta: ResultMeta
    document: bytes | None
    size: int
    content_type: str
    content_encoding: str
    stored: Callable[[], None] | None
    offset: int = 0  # in the spill file
    unreadable: OSError | None = None  # set if the document could not be read back from the spill file
    is_replacement: bool = False  # whether it replaces a rejected record
    part: Part | None = None  # if set, the document is counted for a chord instead of being stored as a result

    @property
    def task_id(self) -> str:
        return self.meta.task_id

    @property
    def body(self) -> bytes:
        """The document, which must be in memory."""
        assert self.document is not None
        return self.document


def make_record(meta: ResultMeta, serializer: str, stored: Callable[[], None] | None = None) -> Record:
    """Encode ``meta``. Raises EncodeError."""
    document, content_type, content_encoding = encode(encode_meta(meta, serializer), serializer)
    summary = ResultMeta(
        meta.task_id,
        meta.status,
        date_done=meta.date_done,
        parent_id=meta.parent_id,
        group_id=meta.group_id,
        reply_to=meta.reply_to,
        correlation_id=meta.correlation_id,
        extra_ttl=meta.extra_ttl,
    )
    return Record(summary, document, len(document), content_type, content_encoding, stored)


def part_record(part: Part, state: str, document: bytes, stored: Callable[[], None] | None = None) -> Record:
    """Return the record that counts ``part``. ``document`` is the encoded ``[1, task id, state, result]``."""
    meta = ResultMeta(f"{part.task_id} (as a part of chord {part.group})", state)  # not a later state of the task
    return Record(meta, document, len(document), "", "", stored, part=part)


def encode_part(task_id: str, state: str, result: object, serializer: str) -> bytes:
    """Return Celery's document for a finished part of a chord. Raises EncodeError."""
    if isinstance(result, BaseException) and state in EXCEPTION_STATES:
        result = encode_exception(result, serializer)
    return encode([1, task_id, state, result], serializer)[0]


def unstorable(meta: ResultMeta, reason: object) -> ResultMeta:
    """Return a small result that says why ``meta`` could not be stored. SUCCESS becomes FAILURE: the value is lost."""
    prefix = f"{bounded_repr(meta.result)}: " if meta.result is not None else ""
    return dataclasses.replace(
        meta,
        status=FAILURE if meta.status == SUCCESS else meta.status,
        result=UnstorableResultError(f"{prefix}{bounded_text(str(reason), MAX_REASON_CHARS)}"),
        traceback=None,
        children=[],
    )


def replacement_for(record: Record, reason: object, serializer: str) -> Record | None:
    """Return the record to store instead of a rejected one, or None if it should just be dropped.

    States such as STARTED and PROGRESS are not replaced with a failure, because the task is still running.
    """
    if record.is_replacement or record.meta.status not in EXCEPTION_STATES | {SUCCESS}:
        return None
    meta = unstorable(record.meta, reason)
    meta.date_done = meta.date_done or datetime.now(UTC)
    try:
        if (part := record.part) is None:
            replacement = make_record(meta, serializer, record.stored)
        else:
            document = encode_part(part.task_id, meta.status, meta.result, serializer)
            replacement = part_record(part, meta.status, document, record.stored)
    except EncodeError:  # not even the reason can be encoded; this must not block the other records
        return None
    replacement.is_replacement = True
    return replacement
