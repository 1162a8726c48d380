"""The nodes and queues that a supervisor has known lately, so that it can tell which are missing.

Rules:

* A node is missing if it has stopped replying or sending heartbeats, without the event that announces a clean stop.
* This is kept in the supervisor's memory, which outlasts a restart of the broker and a reload of the workers.
"""

from __future__ import annotations

import heapq
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter

from greenworker.base.units import DAY
from greenworker.control.diagnosis.model import RECENT
from greenworker.control.diagnosis.processes import MissingNode
from greenworker.control.diagnosis.vitals import LOST_PERIOD
from greenworker.service.handover import is_temporary_name

JOINED, LEFT, LOST = "joined", "left", "lost"  # the values of control/cluster.Change, which a supervisor cannot import
MAX_MISSES = 3  # polls in a row; a busy node may miss one or two
QUEUE_TTL = DAY  # since a queue last had a worker or a message
MAX_QUEUES = 500


@dataclass(slots=True)
class KnownNode:
    """Times are Unix times."""

    seen_at: float
    queues: Sequence[str] | None = None  # None until it has replied: it may have remote control turned off
    change: str = ""  # the latest that its events have shown, if any
    changed_at: float = 0.0
    misses: int = 0
    silent_since: float = 0.0
    last_absence: tuple[float, float] = (0.0, 0.0)  # its start and end

    @property
    def is_missing(self) -> bool:
        return self.misses >= MAX_MISSES and self.change != LEFT

    def miss(self, now: float, count: int = 1) -> None:
        if not self.misses:
            self.silent_since = now
        self.misses += count

    def answer(self, now: float) -> None:
        if self.is_missing and self.change:
            self.last_absence = self.silent_since, now
        self.misses = 0


class Roster:
    """Only the HTTP server's thread changes it. ``queues`` has the Unix time at which each was last in use."""

    def __init__(self) -> None:
        self.queues: dict[str, float] = {}
        self._nodes: dict[str, KnownNode] = {}

    def note_changes(self, changes: Mapping[str, tuple[str, float]]) -> None:
        """Take in what one worker has learned from events. Several workers repeat the same changes."""
        for name, (change, at) in changes.items():
            node = self._nodes.setdefault(name, KnownNode(at))
            has_missed_the_stop = node.change == LEFT and change == LOST
            if at <= node.changed_at or change == node.change or has_missed_the_stop:
                continue
            if change == LOST:
                node.miss(at, MAX_MISSES)
            elif change == JOINED:
                node.answer(at)
            node.change = change
            node.changed_at = node.seen_at = at

    def note_consumers(self, consumers: Mapping[str, Sequence[str]], filled: Iterable[str]) -> None:
        """Take in the queues of the nodes that seem to be alive, and the queues with messages. Drop old entries."""
        now = time.time()
        for name, queues in consumers.items():
            self.queues.update(dict.fromkeys(queues, now))
            if not is_temporary_name(name):
                node = self._nodes.setdefault(name, KnownNode(now))
                node.seen_at = now
                node.queues = queues
        self.queues.update(dict.fromkeys(filled, now))
        latest = heapq.nlargest(MAX_QUEUES, self.queues.items(), key=itemgetter(1))
        self.queues = {name: at for name, at in latest if now - at < QUEUE_TTL}
        self._nodes = {name: node for name, node in self._nodes.items() if now - node.seen_at < LOST_PERIOD}

    def note_poll(self, replied: Collection[str]) -> None:
        """Take in which nodes have replied when all were asked."""
        now = time.time()
        for name, node in self._nodes.items():
            if name in replied:
                node.answer(now)
            elif node.queues is not None:
                node.miss(now)

    def has_stopped(self, name: str) -> bool:
        """Return whether a node is expected not to reply."""
        return is_temporary_name(name) or (name in self._nodes and self._nodes[name].change == LEFT)

    def missing(self) -> list[MissingNode]:
        """Return the nodes that are missing, or were until recently."""
        now = time.time()
        found = []
        for name, node in sorted(self._nodes.items()):
            start, end = node.last_absence
            if node.is_missing and now - node.seen_at < LOST_PERIOD:
                found.append(MissingNode(name, node.queues or (), node.silent_since, has_events=bool(node.change)))
            elif now - end < RECENT:
                found.append(MissingNode(name, node.queues or (), start, back_at=end))
        return found
