"""Parsing and formatting of human-readable durations (``30s``) and sizes (``64MiB``)."""

from __future__ import annotations

import math
import re
from decimal import Decimal

MILLISECOND = 0.001
SECOND = 1.0
MINUTE = 60.0
HOUR = 3_600.0
DAY = 86_400.0

KIB = 1_024
MIB = 1_024**2
GIB = 1_024**3

_SECONDS_PER_UNIT = {"ms": MILLISECOND, "s": SECOND, "m": MINUTE, "h": HOUR, "d": DAY, "w": 7 * DAY}
_WORDS = {
    "ms": "msec msecs millisecond milliseconds",
    "s": "sec secs second seconds",
    "m": "min mins minute minutes",
    "h": "hr hrs hour hours",
    "d": "day days",
    "w": "week weeks",
}
_UNIT_OF_WORD = {word: unit for unit, words in _WORDS.items() for word in words.split()}
_BYTES_PER_UNIT = {
    "b": 1,
    "kib": KIB,
    "mib": MIB,
    "gib": GIB,
    "tib": 1_024**4,
    "kb": 1_000,
    "mb": 1_000**2,
    "gb": 1_000**3,
    "tb": 1_000**4,
}
_NUMBER_AND_UNIT = re.compile(r"(\d{1,18}(?:\.\d{1,30})?)\s*([A-Za-z]*)", re.ASCII)
_WORD = re.compile(r"\s*([A-Za-z]{2,})\s*")
_DURATION_PART = re.compile(r"(\d{1,18}(?:\.\d{1,30})?)(ms|[smhdw])", re.ASCII)


def parse_duration(text: str) -> float:
    """Parse ``30s``, ``5m``, ``1h``, ``500ms``, ``1d``, ``2w`` or ``1h30m`` into seconds. A plain number is seconds.

    Units may be spelled out (``30 sec``, ``1 hour 30 minutes``). Raise ValueError for anything else, including negative
    numbers, ``nan`` and ``inf``.
    """
    stripped = _WORD.sub(lambda word: _UNIT_OF_WORD.get(word[1].lower(), word[0]), text.strip())
    match = _NUMBER_AND_UNIT.fullmatch(stripped)
    if match and match[2] in {"", *_SECONDS_PER_UNIT}:
        return _scale(match[1], _SECONDS_PER_UNIT[match[2] or "s"])
    parts = _DURATION_PART.findall(stripped)
    units = [_SECONDS_PER_UNIT[unit] for _, unit in parts]
    if not parts or "".join(map("".join, parts)) != stripped or units != sorted(set(units), reverse=True):
        raise ValueError("expected a duration such as 30s, 5m, 1h or 500ms (a plain number is seconds)")
    return math.fsum(_scale(number, unit) for (number, _), unit in zip(parts, units, strict=True))


def format_duration(seconds: float) -> str:
    """Return the shortest text that :func:`parse_duration` reads back as exactly ``seconds``."""
    for unit in ("d", "h", "m", "s", "ms"):
        count = seconds / _SECONDS_PER_UNIT[unit]
        if count >= 1 and count.is_integer() and _scale(str(int(count)), _SECONDS_PER_UNIT[unit]) == seconds:
            return f"{int(count)}{unit}"
    return "0s" if seconds == 0 else f"{Decimal(repr(seconds)):f}s"


def parse_size(text: str) -> int:
    """Parse ``64MiB``, ``512KiB``, ``1GiB`` or ``10MB`` into bytes, or raise ValueError. A plain number is bytes."""
    match = _NUMBER_AND_UNIT.fullmatch(text.strip())
    unit = match[2].lower() if match else "?"
    if match is None or (unit or "b") not in _BYTES_PER_UNIT:
        raise ValueError("expected a size such as 64MiB, 512KiB or 1GiB (a plain number is bytes)")
    size = _scale(match[1], _BYTES_PER_UNIT[unit or "b"])
    if not float(size).is_integer():
        raise ValueError("expected a size that is a whole number of bytes")
    return int(size)


def format_size(size_bytes: int) -> str:
    """Return the shortest text that :func:`parse_size` reads back as exactly ``size_bytes``."""
    for unit, factor in (("GiB", GIB), ("MiB", MIB), ("KiB", KIB)):
        if size_bytes >= factor and size_bytes % factor == 0:
            return f"{size_bytes // factor}{unit}"
    return f"{size_bytes}B"


def _scale(number: str, unit: float) -> float:
    """Multiply ``number`` by ``unit`` exactly: whole numbers stay int, and 500 ms is exactly 0.5 s."""
    if unit == MILLISECOND:
        return float(number) / 1_000
    return int(number) * unit if "." not in number else float(number) * unit
