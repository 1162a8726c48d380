"""Finds the open responses that their task is not reading, perhaps because it waits for another call.

A task may open all its streams before it reads the first, or hand a response to another thread. No hook runs for each
chunk, so this polls.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

# All in seconds
POLL_INTERVAL = 0.5
UNREAD_AFTER = 2.0  # if the task has not begun to read
STALLED_AFTER = 30.0  # if it has. It may be waiting for the server, as for a model that thinks.

# Returns a number that changes as a response is read, or None while nobody is reading it
Progress = Callable[[], int | None]


@dataclass(slots=True)
class _Response:
    progress: Progress
    changed_at: float
    last: int | None = None


class OpenResponses:
    """Only one thread may call ``take_unread``. Any thread may call the rest, and so may a finalizer."""

    def __init__(self) -> None:
        self._responses: dict[int, _Response] = {}  # by the number of the call

    def add(self, number: int, progress: Progress, now: float) -> None:
        self._responses[number] = _Response(progress, now)

    def discard(self, number: int) -> None:
        self._responses.pop(number, None)

    def take_unread(self, now: float) -> list[int]:
        """Return the calls whose responses have turned out to be unread, and forget them."""
        unread = []
        for number, response in self._responses.copy().items():
            progress = response.progress()
            if progress != response.last:
                response.last, response.changed_at = progress, now
            elif now > response.changed_at + (UNREAD_AFTER if progress is None else STALLED_AFTER):
                unread.append(number)
                self.discard(number)
        return unread
