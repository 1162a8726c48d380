"""Elections: several nodes are asked to do something, and exactly one of them does it.

This module has no clock and no I/O: callers pass in the time and the names of the live nodes. The protocol:

1. Each node that is asked becomes a candidate and broadcasts ``worker-elect``. Every node that receives it replies with
   ``worker-elect-ack``. The candidate with the lowest logical clock leads, and the process name breaks ties. Up to
   here, this is Celery's protocol.
2. A candidate waits until all live nodes have acked, or for ACK_TIMEOUT. It then knows every candidate that could beat
   it, because a node that has acked gets a higher clock if it becomes a candidate later.
3. The leader broadcasts ``worker-elect-claim``. If the first claim it receives is its own, it acts and then reports
   with ``worker-elect-done``. A task is published together with the report.
4. The others watch. If the leader does not claim within CLAIM_TIMEOUT, or does not report within DONE_TIMEOUT, the next
   candidate leads.

As long as broadcasts take less than a second, exactly one greenworker node acts, no matter which nodes are killed.
There is one exception: if a node dies after acting but before its report is sent, the next one acts too, and knows that
it may be the second. A claim is only valid for CLAIM_LIFETIME, so that a node that was stalled does not act too late.
If two nodes claim at once, the broker decides, because all nodes receive broadcasts in the same order (on RabbitMQ the
order may differ for claims within the same millisecond).

Celery nodes neither claim nor report. If one of them leads, the others leave the action to it, unless it disappears
within CELERY_TIMEOUT. (In a two-node cluster, Celery 5.7 fails in its own election with an IndexError.)
"""

from __future__ import annotations

import enum
import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from greenworker.base.records import record
from greenworker.protocol.events import NodeEvent

logger = logging.getLogger(__name__)

ELECT, ACK, CLAIM, DONE = "worker-elect", "worker-elect-ack", "worker-elect-claim", "worker-elect-done"
ACK_TIMEOUT = 1.0  # in seconds, like all the timeouts below
CLAIM_TIMEOUT = 2.0
DONE_TIMEOUT = 3.0
CLAIM_LIFETIME = 1.0
CELERY_TIMEOUT = 5.0  # Celery nodes send a heartbeat every 2 s, and are lost after missing two
ELECTION_TIMEOUT = 60.0
# Elections remembered, so that a finished one does not restart. Also caps the candidates per election.
MAX_ELECTIONS = 1_000


@record
class BroadcastEvent:
    """An effect: the node must broadcast this event."""

    kind: str
    fields: Mapping[str, Any]


@record
class PerformAction:
    """An effect: the node was elected and must perform ``action``. ``fields`` are for its DONE event.

    ``again``: another node was elected earlier and may have acted without reporting.
    """

    election: str
    topic: str
    action: Any
    fields: Mapping[str, Any]
    again: bool = False


Effect = BroadcastEvent | PerformAction


class Phase(enum.Enum):
    """The state of an election, as seen by one node."""

    OBSERVING = "observing"  # only other nodes are candidates
    CANDIDATE = "candidate"  # this node is a candidate and is waiting for acks
    WATCHING = "watching the leader"  # waiting for the leader's claim
    CELERY_LEADS = "a Celery node leads"  # waiting to see whether that node stays alive
    CLAIMED = "claimed"  # this or another node has claimed; waiting for the report
    OVER = "over"


@dataclass(frozen=True, slots=True, order=True)
class Candidate:
    """A candidate; the lowest one leads. ``reports``: it claims and reports, as greenworker nodes do."""

    clock: int
    process: str
    hostname: str = field(compare=False)
    reports: bool = field(compare=False)


@dataclass(slots=True)
class _Election:
    """This node's state for one election."""

    name: str
    topic: str = ""
    action: Any = None
    asked: bool = False  # whether this node was asked to take part, as opposed to only observing
    phase: Phase = Phase.OBSERVING
    deadline: float = 0.0  # when the phase ends
    ends_at: float = 0.0  # when the election is abandoned
    claimed_at: float = 0.0  # when this node claimed
    claims: int = 0  # nodes elected so far; all but the last failed to report
    leader: str = ""  # the process that this node is waiting for
    candidates: dict[str, Candidate] = field(default_factory=dict)
    acked: set[str] = field(default_factory=set)  # nodes that have acked this node's candidacy
    skipped: set[str] = field(default_factory=set)  # former leaders that were too slow

    @property
    def is_open(self) -> bool:
        """Whether this node is taking part and the election is not over."""
        return self.asked and self.phase is not Phase.OVER

    def finish(self) -> None:
        """Finish the election. Only its name is remembered."""
        self.phase, self.action = Phase.OVER, None
        self.candidates.clear()
        self.acked.clear()


class Elections:
    """The elections known to one node. Not thread-safe.

    ``process`` is this node's process, as in NodeEvent. ``live`` returns the names of the live nodes.
    """

    def __init__(self, process: str, live: Callable[[], Collection[str]]) -> None:
        self._process = process
        self._live = live
        self._elections: dict[str, _Election] = {}

    @property
    def open(self) -> bool:
        """Whether any election still needs calls to ``advance``."""
        return any(each.is_open for each in self._elections.values())

    def enter(self, name: str, topic: str, action: Any, now: float) -> list[Effect]:
        """Become a candidate in the election ``name``, whose winner performs ``action``."""
        election = self._get_or_create(name)
        if election.asked or election.phase is Phase.OVER:
            return []
        election.asked, election.topic, election.action = True, topic, action
        election.ends_at = now + ELECTION_TIMEOUT
        if election.phase is Phase.OBSERVING:  # otherwise another node has already claimed
            election.phase, election.deadline = Phase.CANDIDATE, now + ACK_TIMEOUT
        # ``cver`` is for Celery, which ignores fields that it does not know.
        return [BroadcastEvent(ELECT, {"id": name, "topic": topic, "action": action, "cver": 1, "reports": True})]

    def on_event(self, event: NodeEvent, now: float) -> list[Effect]:
        """Process an event from any node, including this one. Raise MalformedMessage if it is invalid."""
        if event.kind == ELECT:
            return self._on_elect(event)
        if event.kind == ACK:
            return self._on_ack(event, now)
        if event.kind == CLAIM:
            return self._on_claim(event, now)
        if event.kind == DONE:
            self._get_or_create(event.text("election")).finish()
        return []

    def advance(self, now: float) -> list[Effect]:
        """Advance the elections whose current phase has timed out."""
        effects: list[Effect] = []
        for election in self._elections.values():
            if not election.is_open or now < election.deadline:
                continue
            if election.phase is Phase.CELERY_LEADS and election.candidates[election.leader].hostname in self._live():
                election.finish()
                continue
            if election.phase is not Phase.CANDIDATE:
                logger.warning("Election %s: %s did not respond, trying the next node", election.name, election.leader)
                election.skipped.add(election.leader)
            effects += self._choose_leader(election, now)
        return effects

    def withdraw(self) -> None:
        """Withdraw from all open elections, because this node has missed events."""
        for election in self._elections.values():
            if election.is_open:
                logger.warning("Election %s: withdrawing because this node lost its connection", election.name)
                election.finish()

    def _on_elect(self, event: NodeEvent) -> list[Effect]:
        election = self._get_or_create(event.text("id"))
        if election.phase is not Phase.OVER and len(election.candidates) < MAX_ELECTIONS:
            candidate = Candidate(event.clock, event.process, event.hostname, event.fields.get("reports") is True)
            election.candidates.setdefault(event.process, candidate)
        return [BroadcastEvent(ACK, {"id": election.name, "candidate": event.process})]

    def _on_ack(self, event: NodeEvent, now: float) -> list[Effect]:
        election = self._get_or_create(event.text("id"))
        if election.phase is not Phase.CANDIDATE:
            return []
        if event.fields.get("candidate", self._process) == self._process:  # Celery's acks do not name the candidate
            election.acked.add(event.hostname)
        if election.acked.issuperset(self._live()):
            return self._choose_leader(election, now)
        return []

    def _on_claim(self, event: NodeEvent, now: float) -> list[Effect]:
        election = self._get_or_create(event.text("election"))
        if election.phase in (Phase.CLAIMED, Phase.OVER):
            return []  # another node claimed first
        election.phase, election.leader, election.deadline = Phase.CLAIMED, event.process, now + DONE_TIMEOUT
        election.claims += 1
        if event.process != self._process or now > election.claimed_at + CLAIM_LIFETIME:
            return []
        again = election.claims > 1
        effect = PerformAction(election.name, election.topic, election.action, {"election": election.name}, again)
        election.finish()
        return [effect]

    def _choose_leader(self, election: _Election, now: float) -> list[Effect]:
        """Determine the current leader, and claim if it is this node."""
        if now > election.ends_at:
            logger.error("Election %s abandoned: no node acted within %g s", election.name, ELECTION_TIMEOUT)
            election.finish()
            return []
        if election.skipped.issuperset(election.candidates):
            election.skipped.clear()  # all were too slow, so start over with the first
        remaining = [each for each in election.candidates.values() if each.process not in election.skipped]
        if not remaining:  # not even our own ``worker-elect`` has arrived: the broker is slow
            election.deadline = now + ACK_TIMEOUT
            return []
        leader = min(remaining)
        election.phase, election.leader, election.deadline = Phase.WATCHING, leader.process, now + CLAIM_TIMEOUT
        if not leader.reports:
            logger.info("Election %s: won by the Celery node %s", election.name, leader.process)
            election.phase, election.deadline = Phase.CELERY_LEADS, now + CELERY_TIMEOUT
        elif leader.process == self._process:
            election.claimed_at = now
            return [BroadcastEvent(CLAIM, {"election": election.name})]
        return []

    def _get_or_create(self, name: str) -> _Election:
        if name not in self._elections:
            while len(self._elections) >= MAX_ELECTIONS:
                del self._elections[next(iter(self._elections))]
            self._elections[name] = _Election(name)
        return self._elections[name]
