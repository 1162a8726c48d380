"""Keeps the tasks of a key in order under ``max_running = 1``, as far as they pass through this worker.

The store gives a free permit to whoever asks, and knows nothing of messages that are on their way. So:

* Only one request of a key is undecided at a time. The later ones wait until it has a permit or has been set aside.
* Once a key's message has been set aside, the later ones follow it without asking, until the side queue is found empty
  with no message on its way there.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from greenworker.broker.limits.store import SideQueue
from greenworker.execution.request import Request


class KeyOrder:
    """A key is identified by its side queue. The first four methods are for a gate, with the scheduler's lock."""

    def __init__(self, resume: Callable[..., None], lock: AbstractContextManager[Any]) -> None:
        """``resume`` and ``lock`` are the scheduler's."""
        self._resume = resume
        self._lock = lock
        self._first: dict[SideQueue, Request] = {}  # the undecided requests
        self._behind: dict[Request, tuple[SideQueue, list[Request]]] = {}  # for each of those, the ones that wait
        self._leaving: dict[Request, SideQueue] = {}  # those that the scheduler has been told to set aside
        self._backlogged: set[SideQueue] = set()

    def has_backlog(self, side: SideQueue) -> bool:
        return side in self._backlogged

    def is_behind(self, side: SideQueue, request: Request) -> bool:
        """Return whether an earlier request of the key is undecided."""
        return self._first.get(side, request) is not request

    def line_up(self, side: SideQueue, request: Request) -> None:
        """Note a request that is about to be suspended: it asks for a permit, or ``is_behind`` one that does."""
        first = self._first.setdefault(side, request)
        _, waiting = self._behind.setdefault(first, (side, []))
        if request is not first:
            waiting.append(request)

    def note_leaving(self, side: SideQueue, request: Request) -> None:
        """Note that a request will be set aside."""
        self._leaving[request] = side
        self._backlogged.add(side)

    def note_decided(self, request: Request) -> None:
        """Resume the requests behind one that has got its permit or has left. Idempotent."""
        if request not in self._behind and request not in self._leaving:
            return
        with self._lock:
            self._leaving.pop(request, None)
            if request in self._behind:
                side, waiting = self._behind.pop(request)
                del self._first[side]
                if waiting:
                    self._resume(*waiting)

    def note_messages(self, side: SideQueue) -> None:
        """Note that a side queue may have messages, such as those from before a restart."""
        self._backlogged.add(side)

    def note_empty(self, side: SideQueue) -> None:
        """Note that a side queue was empty, and that no message was being moved there."""
        with self._lock:
            if side not in self._leaving.values():
                self._backlogged.discard(side)
