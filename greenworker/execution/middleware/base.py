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

type Hook = Callable[..., object]  # a hook method of the base class, such as ``Middleware.before_run``


class Middleware:
    """Base class of middleware. A subclass overrides the hooks that it needs; the others are never called.

    An exception in ``may_start`` or ``on_outcome`` counts as a bug in the worker, which requeues the message after a
    delay. No other hook may raise.
    """

    redeliveries_only = False  # only for redelivered messages, which some worker has held before
    announces = False  # its ``on_received`` tells the world, so it is not repeated for a message that we have returned
    runs_in_child = False  # for a task in a child process, the child calls ``before_run`` and ``after_run`` on its copy

    @property
    def enabled(self) -> bool:
        """Whether this middleware is enabled. Checked on each connection to the broker, and on every ``refresh``."""
        return True

    @property
    def observes_success(self) -> bool:
        """Whether ``on_outcome`` is also called for successful tasks."""
        return True

    def uses_hook(self, hook: Hook) -> bool:
        """Return whether ``hook`` should be called. By default, that is the case if it is overridden."""
        return getattr(type(self), hook.__name__) is not hook

    def watch(self, refresh: Callable[[], None]) -> None:
        """Called once. If ``enabled`` can change at any time, call ``refresh``, a bound method, whenever it does."""

    def on_refused(
        self, delivery: Delivery, message: TaskMessage | None, exc: MalformedMessage | NotRegistered
    ) -> None:
        """Called when a message cannot become a request.

        For a malformed or unsigned message this runs in the loop, and must not block. For an unregistered task it runs
        in a slot, with ``message``.
        """

    def on_received(self, request: Request) -> None:
        """Called for each new request. Runs in the loop, and must not block."""

    def on_moved(self, outgoing: Outgoing) -> None:
        """Called when a message is republished as ``outgoing``, to another queue or with a delay. Must not block."""

    def may_start(self, request: Request) -> bool:
        """Prepare the run in its slot. Return False to send the request back to the scheduler.

        This is for what may block. A condition for starting belongs into a gate (``execution/scheduling/gates``).
        """
        raise NotImplementedError

    def before_run(self, request: Request) -> None:
        """Called before the body, in the task's slot and context."""

    def after_run(self, request: Request, outcome: Outcome) -> None:
        """Called after the body, in the task's slot and context, if ``before_run`` was called."""

    def on_skipped(self, request: Request, outcome: Outcome) -> None:
        """Called in the slot instead of ``before_run`` for a request that is revoked, expired or otherwise skipped."""

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        """Called with the final outcome, before it is stored. The body may never have run, or may still be running."""

    def after_store(self, request: Request, outcome: Outcome) -> None:
        """Called once the result, if any, is stored, and before the ack. Runs in any thread, and must not block."""

    def on_release(self, request: Request) -> None:
        """Called when the request leaves its slot or this worker, whatever its outcome. May be called twice."""


@record
class HookLists:
    """The methods to call for each hook, in order."""

    on_refused: Sequence[Callable[[Delivery, TaskMessage | None, MalformedMessage | NotRegistered], None]]
    on_received: Sequence[Callable[[Request], None]]
    on_received_again: Sequence[Callable[[Request], None]]
    on_moved: Sequence[Callable[[Outgoing], None]]
    may_start: Sequence[Callable[[Request], bool]]
    before_run: Sequence[Callable[[Request], None]]
    after_run: Sequence[Callable[[Request, Outcome], None]]
    before_child: Sequence[Callable[[Request], None]]  # ``before_run`` for a task in a child process
    after_child: Sequence[Callable[[Request, Outcome], None]]  # ``after_run`` for one, unless the child has died
    on_skipped: Sequence[Callable[[Request, Outcome], None]]
    on_success: Sequence[Callable[[Request, Outcome], None]]  # ``on_outcome`` for Succeeded, the common case
    on_outcome: Sequence[Callable[[Request, Outcome], None]]  # for any other outcome
    after_store: Sequence[Callable[[Request, Outcome], None]]
    on_release: Sequence[Callable[[Request], None]]


class MiddlewareStack:
    """All middleware of a worker. ``new`` has the hooks for first deliveries, and ``returned`` for redeliveries.

    ``refresh``, which any thread may call, replaces each of them atomically.
    """

    new: HookLists
    returned: HookLists

    def __init__(self) -> None:
        self._ordered: tuple[Middleware, ...] = ()
        self.refresh()

    def use(self, ordered: Iterable[Middleware]) -> None:
        """Install this middleware, outermost first."""
        self._ordered = tuple(ordered)
        self.refresh()
        for each in self._ordered:
            each.watch(self.refresh)

    def refresh(self) -> None:
        """Rebuild the hook lists from the middleware that is currently enabled."""
        enabled = [each for each in self._ordered if each.enabled]
        self.returned = _collect_hooks(enabled)
        self.new = _collect_hooks([each for each in enabled if not each.redeliveries_only])


def _collect_hooks(middleware: Sequence[Middleware]) -> HookLists:
    inwards, outwards = middleware, middleware[::-1]
    in_worker = [each for each in inwards if not each.runs_in_child]
    receivers = [each for each in inwards if each.uses_hook(Middleware.on_received)]
    return HookLists(
        on_refused=[each.on_refused for each in inwards if each.uses_hook(Middleware.on_refused)],
        on_received=[each.on_received for each in receivers],
        on_received_again=[each.on_received for each in receivers if not each.announces],
        on_moved=[each.on_moved for each in inwards if each.uses_hook(Middleware.on_moved)],
        may_start=[each.may_start for each in inwards if each.uses_hook(Middleware.may_start)],
        before_run=[each.before_run for each in inwards if each.uses_hook(Middleware.before_run)],
        after_run=[each.after_run for each in outwards if each.uses_hook(Middleware.after_run)],
        before_child=[each.before_run for each in in_worker if each.uses_hook(Middleware.before_run)],
        after_child=[each.after_run for each in in_worker[::-1] if each.uses_hook(Middleware.after_run)],
        on_skipped=[each.on_skipped for each in outwards if each.uses_hook(Middleware.on_skipped)],
        on_success=[
            each.on_outcome for each in outwards if each.uses_hook(Middleware.on_outcome) and each.observes_success
        ],
        on_outcome=[each.on_outcome for each in outwards if each.uses_hook(Middleware.on_outcome)],
        after_store=[each.after_store for each in outwards if each.uses_hook(Middleware.after_store)],
        on_release=[each.on_release for each in outwards if each.uses_hook(Middleware.on_release)],
    )
