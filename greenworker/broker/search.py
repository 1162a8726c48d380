"""A search of a queue for the task names that may pass its backlog: see ``Source.search``.

Rules:

* A search takes the messages that it finds, like any other delivery. It does not touch the rest.
* A search ends once it has filled one of its ``rooms``, and other workers may then search for the rest at once.
  On Redis they pause briefly if its messages were far from both ends of a long queue.
* After a search that has left nothing to find, all workers together pause for a time that grows with the messages that
  it has read. So searching costs the broker a few hundredths of its time, however large the fleet is.
"""

from __future__ import annotations

from collections.abc import Mapping, Set

from greenworker.base.records import record

DEPTH = 2_000  # messages that one search reads
PAUSE_PER_MESSAGE = 0.0002  # seconds
NAMELESS = ""  # the task name of a message that has none in its headers, as in Celery's protocol 1


@record
class Search:
    """Asks for up to ``limit`` messages, of those behind the first ``start`` in the queue.

    ``rooms`` has the most for some task names, and ``default_room`` is the most for each of the others. ``skippable``
    are names without room, whose messages a later search may skip.
    """

    queue: str
    rooms: Mapping[str, int]
    default_room: int
    limit: int
    start: int = 0
    skippable: Set[str] = frozenset()

    @property
    def passed(self) -> frozenset[str]:
        """The names without room. Only searches that pass the same names wait for each other's pause."""
        return frozenset(task for task, room in self.rooms.items() if not room)


@record
class SearchResult:
    """``has_more``: a higher limit or more room might have found more. ``is_partial``: the queue goes on unread.

    Of the ``read`` messages, the first ``skippable`` had skippable names.
    """

    taken: int
    has_more: bool
    is_partial: bool
    read: int
    skippable: int
