"""A search of a queue for the task names that may pass its backlog: see ``Source.search``.

Rules:

* A search takes the messages that it finds, like any other delivery. It does not touch the rest.
* After a search that has left nothing to find, all workers together pause for a time that grows with the messages that
  it has read. So searching costs the broker a few hundredths of its time, however large the fleet is.
"""

from __future__ import annotations

from collections.abc import Mapping

from greenworker.base.records import record

DEPTH = 2_000  # messages from the front of the queue
PAUSE_PER_MESSAGE = 0.0002  # seconds


@record
class Search:
    """Asks for up to ``limit`` messages.

    ``rooms`` has the most for some task names, and ``default_room`` is the most for each of the others.
    """

    queue: str
    rooms: Mapping[str, int]
    default_room: int
    limit: int


@record
class SearchResult:
    """``has_more``: a higher limit or default room might have found more. ``is_partial``: the queue goes on unread."""

    taken: int
    has_more: bool
    is_partial: bool
