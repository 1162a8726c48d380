"""The requests that wait for a child process, in the order in which the broker would deliver them now."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterator

from greenworker.execution.request import Request
from greenworker.pool.held import Lane, QueueOrder


class WaitingRequests:
    """Each request has an event if it waits in its slot. The caller does the locking."""

    def __init__(self, order: QueueOrder) -> None:
        self._order = order
        self._lanes: dict[Lane, dict[Request, threading.Event | None]] = {}
        self._lane_of: dict[Request, Lane] = {}
        self._turns = itertools.count(1)
        self._last_turn: dict[str, int] = {}  # by queue

    def __len__(self) -> int:
        return len(self._lane_of)

    def __contains__(self, request: Request) -> bool:
        return request in self._lane_of

    def __iter__(self) -> Iterator[tuple[Request, threading.Event | None]]:
        """Iterate over a copy, taking from the lanes in turn, so that the longest lane comes last."""
        lanes = sorted(self._lanes, key=self._rank)
        rounds = itertools.zip_longest(*(list(self._lanes[lane].items()) for lane in lanes))
        return filter(None, itertools.chain.from_iterable(rounds))

    def add(self, request: Request, woken: threading.Event | None) -> None:
        lane = self._order.lane_of(request)
        self._lanes.setdefault(self._lane_of.setdefault(request, lane), {})[request] = woken

    def remove(self, request: Request) -> threading.Event | None:
        """Remove a request if it is there, and return its event."""
        lane = self._lane_of.pop(request, None)
        if lane is None:
            return None
        woken = self._lanes[lane].pop(request)
        if not self._lanes[lane]:
            del self._lanes[lane]
        return woken

    def first(self) -> Request:
        """Return the request whose turn it is. There must be one."""
        return next(iter(self._lanes[min(self._lanes, key=self._rank)]))

    def end_turn(self, request: Request) -> None:
        """Let the other queues go before that of ``request``."""
        self._last_turn[request.delivery.queue] = next(self._turns)

    def _rank(self, lane: Lane) -> tuple[int, ...]:
        return self._order.rank(lane, self._last_turn)
