"""The interface of the store of the task history. protocol/history.py has the format.

Rules:

* The store never endangers its server. When a series exceeds its size, the oldest chunks are deleted.
* Only that size limits the number of chunks, which can be millions. So they are read and deleted in pages.
* A chunk that has expired is never read, whether or not a worker is there to delete it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Protocol

from greenworker.base.records import record


@record
class Chunk:
    """Encoded entries and their terms, to be kept for ``lifetime`` seconds."""

    terms: bytes
    data: bytes
    lifetime: float


class HistoryStore(Protocol):
    """Connects on first use. Methods may raise BrokerError or StateFolderError. Times are by the store's clock."""

    def add(self, series: str, chunk: Chunk, max_bytes: int, share: float) -> None:
        """Store a chunk. The history may take ``max_bytes``, or less on a small server, and a series its share."""

    def read(
        self, series: str, terms: Sequence[bytes], since: float, until: float = math.inf
    ) -> Iterator[tuple[float, bytes | None]]:
        """Yield the Unix time and the data of the chunks that have all ``terms``, latest first.

        At short intervals, also yield how far back the search has come, without data.
        """

    def oldest(self, series: str) -> float | None:
        """Return the Unix time at which the oldest chunk was stored, or None if there is none."""

    def close(self) -> None:
        """Close the connection. The next call opens another."""
