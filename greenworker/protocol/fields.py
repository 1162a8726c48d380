"""Validators for single fields of a task message.

Each returns the normalized value, or raises MalformedMessage with the expected and the actual value. A field comes from
a protocol 1 body or from a header, where text may arrive as bytes because AMQP has no text type.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

from greenworker.errors import MalformedMessage
from greenworker.protocol.display import preview

MAX_ID_BYTES = 255  # the limit of an AMQP correlation id, which carries the task id in replies
MAX_RECEIVED_ID_BYTES = 4_096  # other brokers allow longer ids, but a worker keeps thousands of them in memory
MAX_INTEGER = 2**31 - 1  # fits every broker and database
MAX_CLOCK = 2**53  # the largest integer that is safe in JSON; a larger logical clock would stick on all nodes forever
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
MAX_SECONDS = 1_000_000_000  # thirty years
_EARLIEST_EXPIRY = 1_000_000_000  # September 2001, as a Unix timestamp
# Celery's clients send ids of whatever type they are given, and its workers treat them as text.
_IDS = frozenset({"id", "task_id", "root_id", "parent_id", "group", "group_id", "correlation_id"})
_DISPLAY_ONLY = frozenset({"argsrepr", "kwargsrepr", "traceback"})  # arguments and errors can contain any text


def text(value: Any, name: str) -> str | None:
    """Return text or None. Reject text that is not valid UTF-8, before it reaches a log or a database.

    In display-only fields, invalid characters are escaped instead. An id may also be a UUID or an integer.
    """
    if value is None:
        return None
    if isinstance(value, str):
        if value.isascii():
            return value
        try:
            value.encode()
        except UnicodeEncodeError:
            if name in _DISPLAY_ONLY:
                return value.encode(errors="backslashreplace").decode()
            raise invalid(name, "text without lone surrogates", value) from None
        return value
    if isinstance(value, bytes):
        try:
            return value.decode(errors="backslashreplace" if name in _DISPLAY_ONLY else "strict")
        except UnicodeDecodeError:
            raise invalid(name, "text in UTF-8", value) from None
    if name in _IDS and (isinstance(value, UUID) or type(value) is int):
        return str(value)
    raise invalid(name, "text", value)


def required_text(value: Any, name: str, max_bytes: int | None = None) -> str:
    """Return non-empty text of at most ``max_bytes``, if given.

    Control characters are rejected: such fields are names that appear in logs and on terminals, where a newline or an
    escape sequence would take effect.
    """
    found = text(value, name)
    if not found:
        raise invalid(name, "non-empty text", value)
    if not found.isprintable() and _CONTROL.search(found):
        raise invalid(name, "text without control characters", value)
    if max_bytes is not None and len(found.encode()) > max_bytes:
        raise invalid(name, f"at most {max_bytes} bytes", value)
    return found


def integer(value: Any, name: str) -> int | None:
    """Return None or an integer from 0 to MAX_INTEGER. Booleans are rejected."""
    if value is None or (type(value) is int and 0 <= value <= MAX_INTEGER):
        return value
    raise invalid(name, f"an integer from 0 to {MAX_INTEGER}", value)


def priority_of(value: Any) -> int | None:
    """Return a priority as kombu parses it for Redis: anything ``int`` accepts, otherwise None. Brokers clamp it."""
    try:
        return None if value is None else max(-MAX_INTEGER, min(int(value), MAX_INTEGER))
    except (TypeError, ValueError, OverflowError):
        return None  # the message is already delivered, so a bad priority is no reason to reject it


def flag(value: Any, name: str) -> bool | None:
    """Return True, False or None."""
    if value is None or value is True or value is False:
        return value
    raise invalid(name, "true or false", value)


def point_in_time(value: Any, name: str) -> datetime | None:
    """Return an ISO 8601 string or a datetime as an aware UTC datetime. A naive value is taken as UTC."""
    if value is None:
        return None
    try:
        parsed = value if isinstance(value, datetime) else datetime.fromisoformat(text(value, name) or "")
        return parsed.replace(tzinfo=UTC) if parsed.tzinfo is None else parsed.astimezone(UTC)
    except (ValueError, OverflowError):
        raise invalid(name, "an ISO 8601 date", value) from None


def expiry(value: Any, name: str) -> datetime | None:
    """Like ``point_in_time``, but also accept a Unix timestamp, as old clients send.

    Small numbers are rejected: they can only mean seconds after sending, and the message does not say when that was.
    """
    if type(value) not in (int, float):
        return point_in_time(value, name)
    try:
        if value < _EARLIEST_EXPIRY:
            raise invalid(name, "an ISO 8601 date or seconds since 1970", value)
        return datetime.fromtimestamp(value, UTC)
    except (ValueError, OverflowError, OSError):
        raise invalid(name, "a date before the year 10000", value) from None


def time_limits(value: Any) -> tuple[float | None, float | None]:
    """Parse Celery's ``timelimit``: ``[hard, soft]`` in seconds, where null or 0 means no limit."""
    if value is None:
        return None, None
    if not isinstance(value, (list, tuple)) or len(value) != 2:
        raise invalid("timelimit", "[hard, soft]", value)
    hard, soft = value
    if hard is None and soft is None:
        return None, None
    return _limit(hard), _limit(soft)


def sequence(value: Any, name: str) -> list[Any] | None:
    """Return a list or None. A tuple is converted to a list."""
    if value is None or isinstance(value, list):
        return value
    if isinstance(value, tuple):
        return list(value)
    raise invalid(name, "a list", value)


def signatures(value: Any, name: str) -> list[Any] | None:
    """Return a list of task signatures or None. A single signature is wrapped in a list."""
    return [value] if isinstance(value, dict) else sequence(value, name)


def mapping(value: Any, name: str) -> dict[str, Any] | None:
    """Return a dict or None."""
    if value is None or isinstance(value, dict):
        return value
    raise invalid(name, "a mapping", value)


def keyword_arguments(value: Any) -> dict[str, Any]:
    """Return a task's kwargs, whose keys must be strings. None becomes an empty dict."""
    found = mapping(value, "kwargs")
    if not found:
        return {}
    for key in found:
        if type(key) is not str:
            raise invalid("kwargs", "a mapping whose keys are text", key, "a key")
    return found


def invalid(name: str, expected: str, value: Any, what: str = "") -> MalformedMessage:
    """Return the error for an invalid field. ``what`` names the offending part of it, such as "a key"."""
    return MalformedMessage(f"{name}: expected {expected}, got {what + ' ' if what else ''}{preview(value)}")


def _limit(value: Any) -> float | None:
    if value is None:
        return None
    if type(value) not in (int, float) or not 0 <= value <= MAX_SECONDS:
        raise invalid("timelimit", f"seconds from 0 to {MAX_SECONDS} or nothing for each of [hard, soft]", value)
    return value or None
