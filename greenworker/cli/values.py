"""Converters for command-line arguments: JSON or text, JSON objects, durations, times and integers."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any, NoReturn

from greenworker.base import units


def json_or_text(text: str) -> Any:
    """Decode ``text`` if it is valid JSON, otherwise return it unchanged."""
    try:
        return json.loads(text, parse_constant=_reject_constant)
    except ValueError:
        return text


def json_object(text: str) -> dict[str, Any]:
    """Decode a JSON object (an argparse converter)."""
    return dict(_json_of(dict, text, """a JSON object such as '{"z": 1}'"""))


def json_array(text: str) -> list[Any]:
    """Decode a JSON array (an argparse converter)."""
    return list(_json_of(list, text, "a JSON array such as '[1, 2]'"))


def _json_of(kind: type, text: str, expected: str) -> Any:
    try:
        value = json.loads(text, parse_constant=_reject_constant)
    except ValueError as exc:
        raise argparse.ArgumentTypeError(f"expected {expected}: {exc}") from None
    if not isinstance(value, kind):
        raise argparse.ArgumentTypeError(f"expected {expected}, got {text!r}")
    return value


def _reject_constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is not valid JSON")  # NaN and Infinity, which only Python's parser would accept


def duration(text: str) -> float:
    """Convert a duration to seconds (an argparse converter)."""
    try:
        return units.parse_duration(text)
    except ValueError as exc:
        raise argparse.ArgumentTypeError(f"{exc}, got {text!r}") from None


def positive_int(maximum: int) -> Callable[[str], int]:
    """Return an argparse converter that accepts 1 to ``maximum``."""

    def convert(text: str) -> int:
        if not text.isdecimal() or not 1 <= int(text) <= maximum:
            raise argparse.ArgumentTypeError(f"expected an integer from 1 to {maximum}, got {text!r}")
        return int(text)

    return convert


def format_time(moment: float, zone: tzinfo | None = None) -> str:
    """Format a Unix time as one word that ``past_time`` and ``call --eta`` accept, by default in the local zone.

    It has the offset because Django changes the local zone, and an abbreviation such as CST is ambiguous.
    """
    return datetime.fromtimestamp(moment, UTC).astimezone(zone).isoformat(timespec="seconds")


def past_time(text: str) -> datetime:
    """Convert a duration ago, or a time, by default in the host's zone (an argparse converter)."""
    try:
        return datetime.now(UTC) - timedelta(seconds=units.parse_duration(text))
    except (ValueError, OverflowError):
        try:
            return datetime.fromisoformat(text).astimezone(UTC)
        except (ValueError, OverflowError):
            expected = "a duration such as 2h, or a time such as 2031-01-31T14:00+01:00"
            raise argparse.ArgumentTypeError(f"expected {expected}, got {text!r}") from None


def empty_span_hint(since: datetime | None, until: datetime | None = None) -> str:
    """Return sentences to append to "nothing was found" if these times can select nothing, or else ""."""
    if since is None:
        return ""
    given = f" --since {format_time(since.timestamp())}"
    if since > datetime.now(UTC):
        return f"{given} is in the future. Give a past time with its offset: without one, it is in the host's zone."
    if until is not None and since > until:
        return f"{given} is after --until {format_time(until.timestamp())}. Swap them."
    return ""


def key_label(text: str) -> str:
    """Check the value of ``--key``."""
    name, equals, _ = text.partition("=")
    if not equals:
        raise argparse.ArgumentTypeError(f"expected NAME=VALUE, such as customer=acme, got {text!r}")
    if name != name.strip():
        raise argparse.ArgumentTypeError(f"expected NAME=VALUE without spaces around the =, got {text!r}")
    return text
