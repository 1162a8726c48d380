"""What publishers over a network need: a limited set of connections, and a note on whether the broker takes messages.

The rule the set keeps: a connection is used again only if everything on it went well. Whatever ends a call in the
middle, such as a time limit thrown into a task, may have left half a message on the wire. (What is kept in Redis is
reached over such a set, too: redis/links.py.)
"""

from __future__ import annotations

import logging
import queue
import time
from collections.abc import Callable, Sequence
from typing import Generic, Protocol, TypeVar

from greenworker.broker.publisher import Outgoing
from greenworker.errors import PublishError

logger = logging.getLogger(__name__)

# Seconds after which an idle connection is not used again. Firewalls forget silent connections after some minutes, and
# the first write over one that was forgotten raises no error.
IDLE_LIMIT = 60.0
CLOSE_TIMEOUT = 1.0
# A wait for a connection is split into this many steps, and each counts only with its nominal length. So the time in
# which CPU-bound tasks block the event loop, and nobody can read the broker's replies, hardly counts.
WAIT_STEPS = 50


class Droppable(Protocol):
    """One connection."""

    def drop(self) -> None:
        """Hang up, without waiting for anybody."""

    def is_lost(self) -> bool:
        """Whether the process has closed its socket behind our back: see Lifeline."""


Link = TypeVar("Link", bound=Droppable)


class Links(Generic[Link]):
    """A limited set of connections. Any greenlet or thread may take one, for itself alone, until it gives it back."""

    def __init__(
        self,
        places: int,
        *,
        error: Callable[[str], Exception] = PublishError,
        refusal: str = "not published",
        setting: str = "[broker] publish_connections",
    ) -> None:
        """``places``: how many connections there may be.

        If none is free in time, ``error`` is raised. Its text begins with ``refusal`` and names ``setting``, the one
        for the number of places.
        """
        self._places = places
        self._error, self._refusal, self._setting = error, refusal, setting
        # An entry for each place that is not in use: its connection and when that was last used (monotonic), or None if
        # no connection is open.
        self._idle: queue.LifoQueue[tuple[Link, float] | None] = queue.LifoQueue()
        self._closed = False
        for _ in range(places):
            self._idle.put(None)

    def take(self, deadline: float) -> Link | None:
        """Take a place, and return its connection; None if it has none and the caller is to open one.

        In both cases the caller must call ``give_back``. Raises ``error`` if no place is free by the monotonic
        ``deadline``, or later if the event loop is blocked meanwhile.
        """
        if self._closed:
            raise self._error(f"{self._refusal}: closed")
        step = max(0.0, deadline - time.monotonic()) / WAIT_STEPS
        for _ in range(WAIT_STEPS):
            try:
                entry = self._idle.get(timeout=step)
                break
            except queue.Empty:
                continue
        else:
            raise self._error(f"{self._refusal}: all {self._places} connections are busy ({self._setting})")
        if entry is None:
            return None
        link, used_at = entry
        if link.is_lost() or time.monotonic() - used_at > IDLE_LIMIT:
            link.drop()
            return None
        return link

    def give_back(self, link: Link | None, *, usable: bool) -> None:
        """Give the place back, with its connection if there is one. ``usable``: whether everything on it went well."""
        if link is not None and usable and not self._closed:
            self._idle.put((link, time.monotonic()))
            return
        if link is not None:
            link.drop()
        self._idle.put(None)

    def close(self) -> None:
        """Close the connections that are idle. One that is in use is closed when it is given back. Harmless twice."""
        if self._closed:
            return
        self._closed = True
        deadline = time.monotonic() + CLOSE_TIMEOUT
        for _ in range(self._places):
            try:
                entry = self._idle.get(timeout=max(0.0, deadline - time.monotonic()))
            except queue.Empty:
                return
            if entry is not None:
                entry[0].drop()


class Blockade:
    """Knows whether the broker takes messages at the moment, and logs when that changes.

    ``reason``: why it takes none, or None.
    """

    def __init__(self) -> None:
        self.reason: str | None = None

    def begin(self, reason: str) -> None:
        """The broker takes no messages, for ``reason``."""
        if self.reason is None:
            logger.warning("The broker takes no messages for now (%s): publishing waits", reason)
        self.reason = reason

    def end(self) -> None:
        """The broker has taken a message."""
        if self.reason is not None:
            logger.warning("The broker takes messages again")
        self.reason = None


def not_published(reason: str, messages: Sequence[Outgoing]) -> PublishError:
    """The error for ``messages`` that have not reached a queue."""
    error = PublishError(f"not published: {reason}")
    error.unpublished = messages
    return error


def not_confirmed(reason: str, messages: Sequence[Outgoing]) -> PublishError:
    """The error for ``messages`` that the broker may have received, or may still receive."""
    error = PublishError(f"not confirmed; it may still be delivered: {reason}")
    error.unpublished = messages
    return error
