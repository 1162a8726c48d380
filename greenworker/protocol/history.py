"""The format of the task history, and the filters of a search in it.

The history is stored in chunks, each with what one process recorded in a few seconds. A chunk's data is a version byte
and compressed JSON. Its *terms* are four-byte hashes of the ids, keys, names and states in it, which the store compares
by itself. A search for one of those therefore reads only the chunks that may have it.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from greenworker.base import patterns
from greenworker.base.records import record
from greenworker.base.units import DAY, HOUR, MINUTE
from greenworker.protocol.costs import CostsByName

VERSION = b"\x01"
MAX_CHUNK_BYTES = 16 * 1024 * 1024  # uncompressed
# The series. A chunk of RUNS is a list of rows with FIELDS. One of PERIODS has a process's costs during one period.
RUNS = "runs"
PERIODS = "periods"
# Later versions may only add fields at the end.
FIELDS = (
    *("id", "name", "state", "parent", "keys", "root", "queue", "node", "attempt", "at", "waited", "runtime"),
    *("arguments", "result", "exception", "error", "traceback", "due", "costs"),
)
SEARCHED = ("id", "name", "arguments", "result", "exception", "error")
# The seconds of each length of period, and for how long those are kept
SHORT_PERIOD = int(MINUTE)
LONG_PERIOD = int(15 * MINUTE)
SPANS = {SHORT_PERIOD: 2 * HOUR, LONG_PERIOD: DAY}

type Entry = Mapping[str, Any]


class PeriodCosts(NamedTuple):
    """A chunk of PERIODS, which is stored as an object. Its term is the period's length. Times are Unix times."""

    process: str  # a random id
    node: str
    started_at: float  # when the process was first allowed to take tasks
    start: int  # of the period
    tasks: CostsByName
    is_replacement: bool = False  # for a process that was recycled or has crashed


def term(text: str) -> bytes:
    return zlib.crc32(text.encode(errors="backslashreplace")).to_bytes(4)


def terms_of(rows: Iterable[Sequence[Any]]) -> bytes:
    """Return the terms of a chunk of RUNS."""
    texts: set[str] = set()
    for task_id, name, state, parent, keys, *_ in rows:
        texts.update((task_id, name, state, parent or task_id, *keys))
    return b"".join(map(term, texts))


def pack(value: Any) -> bytes:
    return VERSION + zlib.compress(json.dumps(value, separators=(",", ":")).encode(), 3)


def unpack(data: bytes) -> bytes:
    """Return a chunk's JSON. Raise ValueError if it is damaged, or has a later version's format."""
    if not data.startswith(VERSION):
        raise ValueError(f"expected version {VERSION[0]}, got {data[:1]!r}")
    try:
        return zlib.decompressobj().decompress(data[1:], MAX_CHUNK_BYTES)
    except zlib.error as exc:
        raise ValueError(str(exc)) from None


@record
class Query:
    """What an entry must match. ``family`` is the id of the task or its parent, and ``task`` a pattern of names.

    ``keys`` are written ``NAME=VALUE``. ``search`` is part of any text, in any case. The times are Unix times.
    """

    id: str = ""
    family: str = ""
    keys: Sequence[str] = ()
    task: str = ""
    state: str = ""
    search: str = ""
    since: float | None = None
    until: float | None = None

    def terms(self) -> list[bytes]:
        """Return the terms that each chunk with a match has."""
        is_pattern = any(character in self.task for character in "*?[")
        texts = self.id, self.family, self.state, "" if is_pattern else self.task, *self.keys
        return [term(text) for text in texts if text]

    def may_match(self, chunk: bytes) -> bool:
        """Return False if no entry in this JSON can match, which is much quicker than parsing it."""
        if not self.search or not self.search.isascii():  # other letters are escaped, so their case differs
            return True
        return json.dumps(self.search.lower())[1:-1].encode() in chunk.lower()

    def matches(self, entry: Entry) -> bool:
        keys = entry.get("keys") or ()
        is_selected = (
            self.id in ("", entry["id"])
            and self.family in ("", entry["id"], entry.get("parent"))
            and self.state in ("", entry["state"])
            and (not self.task or patterns.matches(entry["name"], self.task))
            and (self.since is None or entry["at"] >= self.since)
            and (self.until is None or entry["at"] <= self.until)
            and all(key in keys for key in self.keys)
        )
        if not (is_selected and self.search):
            return is_selected
        texts = (*keys, *(entry.get(field) or "" for field in SEARCHED))
        return any(self.search.lower() in text.lower() for text in texts)
