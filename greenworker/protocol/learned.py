"""The rows in which workers store what they have learned, and which of them are kept.

A row is stored as one line of ASCII, its *entry*: the time, the compressed JSON value, and the topic and key. Entries
are only added and deleted, and the latest one of a key counts, so workers that write at once lose no other key.
"""

from __future__ import annotations

import base64
import json
import logging
import zlib
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from greenworker.base.units import DAY

logger = logging.getLogger(__name__)

LIFETIME = 35 * DAY  # so that a monthly job finds its rows
MAX_CLOCK_ERROR = DAY  # a row from further in the future would hide all later ones
MAX_ROWS = 2_000  # of one project, like the next
MAX_STORED_BYTES = 2 * 1024 * 1024
MAX_VALUE_BYTES = 512 * 1024  # uncompressed, like the next
MAX_TOPIC_BYTES = 32 * 1024 * 1024


class LearnedRow(NamedTuple):
    """``stored_at`` is a Unix time, and ``packed`` is the result of ``pack_value``."""

    stored_at: float
    packed: str
    topic: str
    key: str

    @property
    def entry(self) -> str:
        return f"{self.stored_at:.3f} {self.packed} {self.topic} {json.dumps(self.key)}"


def pack_value(value: Any) -> str:
    """Return a JSON value as compressed text. Raise TypeError or ValueError if it is not JSON, or is too large."""
    data = json.dumps(value, separators=(",", ":"), sort_keys=True).encode()
    if len(data) > MAX_VALUE_BYTES:
        raise ValueError(f"expected at most {MAX_VALUE_BYTES} bytes, got {len(data)}")
    return base64.b64encode(zlib.compress(data)).decode()


def current_rows(entries: Iterable[str], now: float) -> dict[tuple[str, str], LearnedRow]:
    """Return the latest row of each topic and key. Leave out the expired ones, and the oldest beyond the bounds."""
    unexpired = [row for row in _parse(entries) if now - LIFETIME < row.stored_at < now + MAX_CLOCK_ERROR]
    rows: dict[tuple[str, str], LearnedRow] = {}
    free_bytes = MAX_STORED_BYTES
    for row in sorted(unexpired, reverse=True):
        size = len(row.entry)
        has_room = len(rows) < MAX_ROWS and size <= free_bytes
        if has_room and (row.topic, row.key) not in rows:
            rows[row.topic, row.key] = row
            free_bytes -= size
    return rows


def unpack_values(rows: Iterable[LearnedRow], topic: str) -> Iterator[tuple[str, Any]]:
    """Yield the key and value of each row of ``topic``. Skip the damaged ones."""
    free_bytes = MAX_TOPIC_BYTES
    for row in rows:
        if row.topic != topic or free_bytes <= 0:
            continue
        try:
            data = zlib.decompressobj().decompress(base64.b64decode(row.packed), MAX_VALUE_BYTES)
            free_bytes -= len(data)
            yield row.key, json.loads(data)
        except (ValueError, zlib.error, RecursionError) as exc:  # it is learned again
            logger.debug("Ignoring the stored %s of %.200r: expected compressed JSON: %s", topic, row.key, exc)


def _parse(entries: Iterable[str]) -> Iterator[LearnedRow]:
    for entry in entries:
        try:
            stored_at, packed, topic, key = entry.split(" ", 3)
            yield LearnedRow(float(stored_at), packed, topic, str(json.loads(key)))
        except (ValueError, RecursionError):  # the reader deletes it
            logger.debug("Ignoring a stored row: expected a time, a value, a topic and a key, got %.200r", entry)
