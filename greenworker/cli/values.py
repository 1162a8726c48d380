"""Converts words of the command line to values: JSON or text, JSON objects, durations, whole numbers."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from typing import Any, NoReturn

from greenworker.base import units


def json_or_text(text: str) -> Any:
    """Decode ``text`` if it is JSON, or else return it unchanged."""
    try:
        return json.loads(text, parse_constant=_no_json)
    except ValueError:
        return text


def json_object(text: str) -> dict[str, Any]:
    """Decode a JSON object. A converter for argparse."""
    try:
        value = json.loads(text, parse_constant=_no_json)
    except ValueError as exc:
        raise argparse.ArgumentTypeError(f"expected a JSON object such as '{{\"z\": 1}}': {exc}") from None
    if not isinstance(value, dict):
        raise argparse.ArgumentTypeError(f"expected a JSON object such as '{{\"z\": 1}}', got {text!r}")
    return value


def _no_json(text: str) -> NoReturn:
    raise ValueError(f"{text} is no JSON")  # NaN and Infinity, which only Python's parser would accept


def duration(text: str) -> float:
    """Convert a duration to seconds. A converter for argparse."""
    try:
        return units.parse_duration(text)
    except ValueError as exc:
        raise argparse.ArgumentTypeError(f"{exc}, got {text!r}") from None


def whole_number(most: int) -> Callable[[str], int]:
    """A converter for argparse that accepts 1 to ``most``."""

    def convert(text: str) -> int:
        if not text.isdecimal() or not 1 <= int(text) <= most:
            raise argparse.ArgumentTypeError(f"expected a whole number from 1 to {most}, got {text!r}")
        return int(text)

    return convert
