"""Companions: what stands beside the run of each task, and is told of it at a few moments.

Limits, locks, the log, events, signals and hooks are companions. The path of a message does not know them by name: it
calls those that are in force, in one order (worker/execution.py has the list, and the reasons for its order). Like the
layers of an onion, the first one is the outermost: it hears first how a run begins, and last how it ends.

The rule this file keeps: a companion costs a run only those moments that it has a method for, and nothing while it is
off.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from greenworker.base.records import record
from greenworker.broker.delivery import Delivery
from greenworker.broker.publisher import Outgoing
from greenworker.errors import MalformedMessage, NotRegistered
from greenworker.execution.outcome import Outcome
from greenworker.execution.request import Request
from greenworker.protocol.message import TaskMessage

SUCCEEDED = "succeeded"  # not a method: the ``settling`` hook with a successful outcome


class Companion:
    """Base class. A subclass overrides the moments that it wants to be told of; the others are never called.

    An exception in ``may_start`` or ``settling`` is a fault of the worker: it puts the message back, and tries again
    later. No other method may raise.
    """

    for_returned_only = False  # only for messages that came back to their queue, because a worker had them before

    @property
    def in_force(self) -> bool:
        """Whether it is on. It is asked at each connection to the broker, and whenever ``refresh`` is called."""
        return True

    def minds(self, moment: str) -> bool:
        """Whether it is to be told of ``moment``: a method's name, or "succeeded" for ``settling`` after a success.

        It minds those that it has a method for.
        """
        name = "settling" if moment == SUCCEEDED else moment
        return getattr(type(self), name) is not getattr(Companion, name)

    def watch(self, refresh: Callable[[], None]) -> None:
        """Called once. If ``in_force`` can change at any time, call ``refresh``, a method, whenever it does."""

    def refused(self, delivery: Delivery, message: TaskMessage | None, exc: MalformedMessage | NotRegistered) -> None:
        """No request can be made of a message. It is malformed or unsigned (in the loop: this must not wait), or there
        is no task of its name (in a slot, with ``message``).
        """

    def received(self, request: Request) -> None:
        """A request was made of a message. In the loop: this must not wait."""

    def moved(self, outgoing: Outgoing) -> None:
        """A message goes on as ``outgoing``: to another queue, or to come again later. This must not wait."""

    def may_start(self, request: Request) -> bool:
        """Whether it may run now. In its slot.

        If not, the companion has seen to it: the request is settled, or will be given to the dispatcher again. If
        ``request.stopping`` is set, the request runs no more, and that is its outcome.
        """
        raise NotImplementedError

    def began(self, request: Request) -> None:
        """The body is about to run. In the slot, with the task's context."""

    def ended(self, request: Request, outcome: Outcome) -> None:
        """The body is over. In the slot, with the task's context; ``began`` was called before."""

    def dropped(self, request: Request, outcome: Outcome) -> None:
        """The request does not run: it was revoked, has expired, or is given up. In the slot, instead of ``began``."""

    def settling(self, request: Request, outcome: Outcome) -> None:
        """This outcome counts, and nobody has been told of it yet. The body may never have run, or may still do so."""

    def settled(self, request: Request, outcome: Outcome) -> None:
        """The result is where others find it, if there is one. In any thread: this must not wait."""

    def left(self, request: Request) -> None:
        """The request has left its slot, or this worker, whatever its outcome. It may be called twice."""


@record
class Moments:
    """What to call at each moment, in order."""

    refused: Sequence[Callable[[Delivery, TaskMessage | None, MalformedMessage | NotRegistered], None]]
    received: Sequence[Callable[[Request], None]]
    moved: Sequence[Callable[[Outgoing], None]]
    may_start: Sequence[Callable[[Request], bool]]
    began: Sequence[Callable[[Request], None]]
    ended: Sequence[Callable[[Request, Outcome], None]]
    dropped: Sequence[Callable[[Request, Outcome], None]]
    succeeded: Sequence[Callable[[Request, Outcome], None]]  # ``settling`` with Succeeded, as nearly always
    settling: Sequence[Callable[[Request, Outcome], None]]  # with any other outcome
    settled: Sequence[Callable[[Request, Outcome], None]]
    left: Sequence[Callable[[Request], None]]


class Companions:
    """All companions of a worker. ``new`` has the moments of ordinary messages, ``returned`` those of redelivered ones.

    Both are replaced as a whole by ``refresh``, which any thread may call.
    """

    new: Moments
    returned: Moments

    def __init__(self) -> None:
        self._ordered: tuple[Companion, ...] = ()
        self.refresh()

    def use(self, ordered: Iterable[Companion]) -> None:
        """Have these from now on, the outermost first."""
        self._ordered = tuple(ordered)
        self.refresh()
        for companion in self._ordered:
            companion.watch(self.refresh)

    def refresh(self) -> None:
        """Look anew which companions are in force."""
        in_force = [companion for companion in self._ordered if companion.in_force]
        self.returned = _moments(in_force)
        self.new = _moments([companion for companion in in_force if not companion.for_returned_only])


def _moments(companions: Sequence[Companion]) -> Moments:
    inwards, outwards = companions, companions[::-1]
    return Moments(
        refused=[each.refused for each in inwards if each.minds("refused")],
        received=[each.received for each in inwards if each.minds("received")],
        moved=[each.moved for each in inwards if each.minds("moved")],
        may_start=[each.may_start for each in inwards if each.minds("may_start")],
        began=[each.began for each in inwards if each.minds("began")],
        ended=[each.ended for each in outwards if each.minds("ended")],
        dropped=[each.dropped for each in outwards if each.minds("dropped")],
        succeeded=[each.settling for each in outwards if each.minds(SUCCEEDED)],
        settling=[each.settling for each in outwards if each.minds("settling")],
        settled=[each.settled for each in outwards if each.minds("settled")],
        left=[each.left for each in outwards if each.minds("left")],
    )
