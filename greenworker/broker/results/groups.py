"""The interface for what a result store knows about groups, and for counting the parts of a chord.

Rules:

* Counting is idempotent. A part is identified by its task's id and its index, and its first result stands.
* When the last part is counted, one part gets the chord's *claim*: the duty to send the body or to fail it, and then to
  call ``end_chord``. That part keeps the claim if it is counted again, so its redelivery takes over after a crash.
* A chord that has ended is remembered, so that a part that is redelivered later has no effect.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from greenworker.broker.results.record import Record

DAY = 86_400
MIN_CHORD_LIFETIME = 7 * DAY  # seconds after its latest part; results may expire far sooner than a slow part finishes
ENDED_LIFETIME = DAY  # seconds for which an ended chord is remembered


class GroupStore(Protocol):
    """All methods block, and raise ResultsError."""

    def save_group(self, group_id: str, tree: Any) -> None:
        """Store a group's members, in the form of Celery's ``GroupResult.as_tuple``."""

    def restore_group(self, group_id: str) -> Any:
        """Return what ``save_group`` stored, or None."""

    def delete_group(self, group_id: str) -> None:
        """Delete what ``save_group`` stored."""

    def set_chord_size(self, group_id: str, size: int) -> None:
        """Begin a chord of ``size`` parts. Call this before sending the last part."""

    def chord_progress(self, group_id: str) -> tuple[int, int | None]:
        """Return the number of counted parts, and the chord's size if it is known. (0, None) once it has ended."""

    def count(self, records: Sequence[Record]) -> Mapping[Record, Exception]:
        """Count each record's ``part``, and set its ``claimed`` and ``sized``. Returns as ``BatchSink.write``."""

    def claim(self, group_id: str, task_id: str) -> bool:
        """Claim a chord for this part, whether or not it is complete. Return False if another part has it."""

    def chord_parts(self, group_id: str) -> list[bytes]:
        """Return the documents of the counted parts, ordered by index."""

    def has_ended(self, group_id: str) -> bool:
        """Return whether ``end_chord`` was called. This is true before the parts are deleted."""

    def end_chord(self, group_id: str) -> None:
        """Delete a chord's parts, and remember that it has ended."""


def chord_lifetime(expires: float | None) -> int | None:
    """Return the seconds for which an unfinished chord is kept, given those for results. None: for ever."""
    return max(int(expires), MIN_CHORD_LIFETIME) if expires else None


def by_chord(records: Sequence[Record]) -> dict[str, list[Record]]:
    """Return the records of parts, by the id of their chord's group."""
    chords: dict[str, list[Record]] = {}
    for record in records:
        if record.part is not None:
            chords.setdefault(record.part.group, []).append(record)
    return chords
