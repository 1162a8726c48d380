"""Elections: several nodes are asked to do something, and exactly one of them does it.

There is no clock and no I/O here: callers pass the time and the names of live nodes. How an election goes:

1. Each node that is asked becomes a candidate: it broadcasts ``worker-elect``. Every node that hears that answers
   ``worker-elect-ack``. The candidate with the lowest logical clock leads; if two have the same, the process' name
   decides. So far this is Celery's protocol.
2. A candidate waits until all live nodes have answered, or for ANSWER_TIMEOUT. Then it knows every candidate that could
   lead instead of it, because a node that has answered gets a higher clock if it becomes a candidate later.
3. The leader broadcasts ``worker-elect-claim``. If its own claim is the first one that comes back to it, it acts, and
   then reports by ``worker-elect-done``. A task is published together with the report.
4. The others watch. If the leader does not claim within CLAIM_TIMEOUT, or does not report within DONE_TIMEOUT, the next
   candidate leads.

As long as broadcasts take less than a second, exactly one greenworker node acts, whichever nodes are killed. There is
one exception: if a node dies after it has acted and before its report is sent, the next one acts, too, and is told that
it may be the second. A claim is valid only for CLAIM_LIFETIME, so that a node that stood still for a while does not act
too late. If two nodes claim at the same time, the broker decides, since all nodes receive broadcasts in the same order
(on RabbitMQ the order may differ for claims within the same millisecond).

Celery's nodes neither claim nor report. If one of them leads, the others leave the action to it, unless it disappears
within CELERY_TIMEOUT. (In a cluster of two nodes, Celery 5.7 fails in its own election with an IndexError.)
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
ANSWER_TIMEOUT = 1.0  # seconds, like all below
CLAIM_TIMEOUT = 2.0
DONE_TIMEOUT = 3.0
CLAIM_LIFETIME = 1.0
CELERY_TIMEOUT = 5.0  # Celery's nodes send a heartbeat every 2 s, and are lost when two are missing
GIVE_UP_TIMEOUT = 60.0
LIMIT = 1_000  # elections that are remembered, so that one that is over does not begin again; also candidates of each


@record
class Tell:
    """The node has to broadcast this event."""

    kind: str
    fields: Mapping[str, Any]


@record
class Act:
    """The node was elected, and has to do ``action``. ``fields`` are for the event DONE, by which it reports.

    ``again``: another node was elected before, and may have done it without reporting.
    """

    election: str
    topic: str
    action: Any
    fields: Mapping[str, Any]
    again: bool = False


Duty = Tell | Act


class Phase(enum.Enum):
    """The state of an election, as one node sees it."""

    HEARD = "heard of"  # others are candidates
    STANDING = "standing"  # this node is a candidate, and waits for answers
    WATCHING = "watching the leader"  # it waits for the leader's claim
    LEFT = "left to a node of Celery's"  # it waits to see whether that node stays alive
    CLAIMED = "claimed"  # there was a claim, ours or another's; it waits for the report
    OVER = "over"


@dataclass(frozen=True, slots=True, order=True)
class Candidate:
    """A candidate; the lowest one leads. ``reports``: it claims and reports, as greenworker's nodes do."""

    clock: int
    process: str
    hostname: str = field(compare=False)
    reports: bool = field(compare=False)


@dataclass(slots=True)
class _Election:
    """What this node knows of an election."""

    name: str
    topic: str = ""
    action: Any = None
    asked: bool = False  # whether this node was asked to take part; it may only have heard of the election
    phase: Phase = Phase.HEARD
    deadline: float = 0.0  # when the phase ends
    ends_at: float = 0.0  # when the election is given up
    claimed_at: float = 0.0  # when this node has claimed
    claims: int = 0  # how many nodes were elected so far; all but the last did not report
    leader: str = ""  # the process that this node waits for
    candidates: dict[str, Candidate] = field(default_factory=dict)
    answered: set[str] = field(default_factory=set)  # nodes that know that this one is a candidate
    passed_over: set[str] = field(default_factory=set)  # former leaders that were too slow

    @property
    def is_open(self) -> bool:
        """Whether this node takes part, and the election is not over."""
        return self.asked and self.phase is not Phase.OVER

    def end(self) -> None:
        """End the election. Only its name is remembered."""
        self.phase, self.action = Phase.OVER, None
        self.candidates.clear()
        self.answered.clear()


class Elections:
    """The elections that one node knows of. Used by one thread at a time.

    ``process`` is this node's process, as in NodeEvent. ``live`` returns the names of the nodes that are alive.
    """

    def __init__(self, process: str, live: Callable[[], Collection[str]]) -> None:
        self._process = process
        self._live = live
        self._elections: dict[str, _Election] = {}

    @property
    def open(self) -> bool:
        """Whether there are elections for which ``advance`` has to be called."""
        return any(each.is_open for each in self._elections.values())

    def stand(self, name: str, topic: str, action: Any, now: float) -> list[Duty]:
        """This node was asked to take part in the election ``name``, in which ``action`` is to be done."""
        election = self._find(name)
        if election.asked or election.phase is Phase.OVER:
            return []
        election.asked, election.topic, election.action = True, topic, action
        election.ends_at = now + GIVE_UP_TIMEOUT
        if election.phase is Phase.HEARD:  # otherwise another node has claimed already
            election.phase, election.deadline = Phase.STANDING, now + ANSWER_TIMEOUT
        # ``cver`` is Celery's, which ignores fields that it does not know
        return [Tell(ELECT, {"id": name, "topic": topic, "action": action, "cver": 1, "reports": True})]

    def heard(self, event: NodeEvent, now: float) -> list[Duty]:
        """Process an event of any node, including this one. Raises MalformedMessage."""
        if event.kind == ELECT:
            return self._on_elect(event)
        if event.kind == ACK:
            return self._on_ack(event, now)
        if event.kind == CLAIM:
            return self._on_claim(event, now)
        if event.kind == DONE:
            self._find(event.text("election")).end()
        return []

    def advance(self, now: float) -> list[Duty]:
        """Go on with elections whose phase has ended by its timeout."""
        duties: list[Duty] = []
        for election in self._elections.values():
            if not election.is_open or now < election.deadline:
                continue
            if election.phase is Phase.LEFT and election.candidates[election.leader].hostname in self._live():
                election.end()
                continue
            if election.phase is not Phase.STANDING:
                logger.warning("Election %s: %s is gone or silent, the next one leads", election.name, election.leader)
                election.passed_over.add(election.leader)
            duties += self._follow(election, now)
        return duties

    def stand_back(self) -> None:
        """This node has missed events, so it leaves all open elections to the others."""
        for election in self._elections.values():
            if election.is_open:
                logger.warning("Election %s: this node lost its connection and stands back", election.name)
                election.end()

    def _on_elect(self, event: NodeEvent) -> list[Duty]:
        election = self._find(event.text("id"))
        if election.phase is not Phase.OVER and len(election.candidates) < LIMIT:
            candidate = Candidate(event.clock, event.process, event.hostname, event.fields.get("reports") is True)
            election.candidates.setdefault(event.process, candidate)
        return [Tell(ACK, {"id": election.name, "candidate": event.process})]

    def _on_ack(self, event: NodeEvent, now: float) -> list[Duty]:
        election = self._find(event.text("id"))
        if election.phase is not Phase.STANDING:
            return []
        if event.fields.get("candidate", self._process) == self._process:  # Celery's nodes do not say whom they mean
            election.answered.add(event.hostname)
        if election.answered.issuperset(self._live()):
            return self._follow(election, now)
        return []

    def _on_claim(self, event: NodeEvent, now: float) -> list[Duty]:
        election = self._find(event.text("election"))
        if election.phase in (Phase.CLAIMED, Phase.OVER):
            return []  # another node has claimed first
        election.phase, election.leader, election.deadline = Phase.CLAIMED, event.process, now + DONE_TIMEOUT
        election.claims += 1
        if event.process != self._process or now > election.claimed_at + CLAIM_LIFETIME:
            return []
        again = election.claims > 1
        act = Act(election.name, election.topic, election.action, {"election": election.name}, again)
        election.end()
        return [act]

    def _follow(self, election: _Election, now: float) -> list[Duty]:
        """Find out who leads now, and claim if it is this node."""
        if now > election.ends_at:
            logger.error("Election %s is given up: nobody has acted in %g s", election.name, GIVE_UP_TIMEOUT)
            election.end()
            return []
        if election.passed_over.issuperset(election.candidates):
            election.passed_over.clear()  # all were too slow: begin with the first one again
        left = [each for each in election.candidates.values() if each.process not in election.passed_over]
        if not left:  # not even our own ``worker-elect`` has come back: the broker is slow
            election.deadline = now + ANSWER_TIMEOUT
            return []
        leader = min(left)
        election.phase, election.leader, election.deadline = Phase.WATCHING, leader.process, now + CLAIM_TIMEOUT
        if not leader.reports:
            logger.info("Election %s: left to %s, which is Celery's", election.name, leader.process)
            election.phase, election.deadline = Phase.LEFT, now + CELERY_TIMEOUT
        elif leader.process == self._process:
            election.claimed_at = now
            return [Tell(CLAIM, {"election": election.name})]
        return []

    def _find(self, name: str) -> _Election:
        if name not in self._elections:
            while len(self._elections) >= LIMIT:
                del self._elections[next(iter(self._elections))]
            self._elections[name] = _Election(name)
        return self._elections[name]
