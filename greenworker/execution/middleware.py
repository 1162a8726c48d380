"""The middleware interface: hooks that are called at fixed points in the life of each task.

Limits, locks, logging, events, signals and task hooks are all middleware. The message path does not know them by name.
It calls the enabled ones in a single order, which worker/execution.py lists with its reasons. The first is the
outermost layer: it is called first before a run, and last after it.

Rule: a middleware costs a task only the hooks that it overrides, and nothing while it is disabled.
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

Hook = Callable[..., object]  # a hook method of the base class, such as ``Middleware.before_run``


class Companion:
    """Base class of middleware. A subclass overrides the hooks that it needs; the others are never called.

    An exception in ``may_start`` or ``on_outcome`` counts as a bug in the worker, which requeues the message after a
    delay. No other hook may raise.
    """

    for_returned_only = False  # only for redelivered messages, which some worker has held before

    @property
    def in_force(self) -> bool:
        """Whether this middleware is enabled. Checked on each connection to the broker, and on every ``refresh``."""
        return True

    @property
    def observes_success(self) -> bool:
        """Whether ``on_outcome`` is also called for successful tasks."""
        return True

    def minds(self, hook: Hook) -> bool:
        """Return whether ``hook`` should be called. By default, that is the case if it is overridden."""
        return getattr(type(self), hook.__name__) is not hook

    def watch(self, refresh: Callable[[], None]) -> None:
        """Called once. If ``enabled`` can change at any time, call ``refresh``, a bound method, whenever it does."""

    def refused(self, delivery: Delivery, message: TaskMessage | None, exc: MalformedMessage | NotRegistered) -> None:
        """Called when a message cannot become a request.

        For a malformed or unsigned message this runs in the loop, and must not block. For an unregistered task it runs
        in a slot, with ``message``.
        """

    def received(self, request: Request) -> None:
        """Called for each new request. Runs in the loop, and must not block."""

    def moved(self, outgoing: Outgoing) -> None:
        """Called when a message is republished as ``outgoing``, to another queue or with a delay. Must not block."""

    def may_start(self, request: Request) -> bool:
        """Return whether the request may run now. Runs in its slot.

        A middleware that returns False must settle the request, or resubmit it to the dispatcher later. If
        ``request.stopping`` is set, the body will not run, and that is its outcome.
        """
        raise NotImplementedError

    def began(self, request: Request) -> None:
        """Called before the body, in the task's slot and context."""

    def ended(self, request: Request, outcome: Outcome) -> None:
        """Called after the body, in the task's slot and context, if ``before_run`` was called."""

    def dropped(self, request: Request, outcome: Outcome) -> None:
        """Called in the slot instead of ``before_run`` for a request that is revoked, expired or otherwise skipped."""

    def settling(self, request: Request, outcome: Outcome) -> None:
        """Called with the final outcome, before it is stored. The body may never have run, or may still be running."""

    def settled(self, request: Request, outcome: Outcome) -> None:
        """Called once the result, if any, is stored, and before the ack. Runs in any thread, and must not block."""

    def left(self, request: Request) -> None:
        """Called when the request leaves its slot or this worker, whatever its outcome. May be called twice."""


@record
class Moments:
    """The methods to call for each hook, in order."""

    refused: Sequence[Callable[[Delivery, TaskMessage | None, MalformedMessage | NotRegistered], None]]
    received: Sequence[Callable[[Request], None]]
    moved: Sequence[Callable[[Outgoing], None]]
    may_start: Sequence[Callable[[Request], bool]]
    began: Sequence[Callable[[Request], None]]
    ended: Sequence[Callable[[Request, Outcome], None]]
    dropped: Sequence[Callable[[Request, Outcome], None]]
    succeeded: Sequence[Callable[[Request, Outcome], None]]  # ``on_outcome`` for Succeeded, the common case
    settling: Sequence[Callable[[Request, Outcome], None]]  # for any other outcome
    settled: Sequence[Callable[[Request, Outcome], None]]
    left: Sequence[Callable[[Request], None]]


class Companions:
    """All middleware of a worker. ``new`` has the hooks for first deliveries, and ``returned`` for redeliveries.

    ``refresh``, which any thread may call, replaces each of them atomically.
    """

    new: Moments
    returned: Moments

    def __init__(self) -> None:
        self._ordered: tuple[Companion, ...] = ()
        self.refresh()

    def use(self, ordered: Iterable[Companion]) -> None:
        """Install this middleware, outermost first."""
        self._ordered = tuple(ordered)
        self.refresh()
        for each in self._ordered:
            each.watch(self.refresh)

    def refresh(self) -> None:
        """Rebuild the hook lists from the middleware that is currently enabled."""
        in_force = [each for each in self._ordered if each.in_force]
        self.returned = _collect_hooks(in_force)
        self.new = _collect_hooks([each for each in in_force if not each.for_returned_only])


def _collect_hooks(middleware: Sequence[Companion]) -> Moments:
    inwards, outwards = middleware, middleware[::-1]
    return Moments(
        refused=[each.refused for each in inwards if each.minds(Companion.refused)],
        received=[each.received for each in inwards if each.minds(Companion.received)],
        moved=[each.moved for each in inwards if each.minds(Companion.moved)],
        may_start=[each.may_start for each in inwards if each.minds(Companion.may_start)],
        began=[each.began for each in inwards if each.minds(Companion.began)],
        ended=[each.ended for each in outwards if each.minds(Companion.ended)],
        dropped=[each.dropped for each in outwards if each.minds(Companion.dropped)],
        succeeded=[each.settling for each in outwards if each.minds(Companion.settling) and each.observes_success],
        settling=[each.settling for each in outwards if each.minds(Companion.settling)],
        settled=[each.settled for each in outwards if each.minds(Companion.settled)],
        left=[each.left for each in outwards if each.minds(Companion.left)],
    )
