"""What becomes of a request once it has an outcome: the stored result, then its delivery. One table says it all.

Order, for every outcome: the result is stored, then its event is told, then what replaces the delivery (a retry, the
links of the task) is confirmed, then the delivery is acked. Each step begins when the one before is proven, in whatever
greenlet proves it; none of them waits in a slot.

A delivery that was acked early, when its task started, ignores every later settlement (``Delivery.settle``). So the
table needs a second column only for what cannot be done without the delivery.
"""

from __future__ import annotations

import enum
import functools
import logging
import os
from collections.abc import Callable, Mapping, Sequence

from greenworker.app.app import App
from greenworker.app.registry import Registry
from greenworker.app.retries import retry_message
from greenworker.app.send.unique import free_lock
from greenworker.app.task import Task
from greenworker.base.clock import Clock
from greenworker.broker.dead_letters import DeadLetters
from greenworker.broker.delivery import ACK, Delivery, QueueSpec, Settlement
from greenworker.broker.publisher import Outgoing, Replacement
from greenworker.broker.replacer import Fate, Replacer
from greenworker.errors import (
    EncodeError,
    NotRegistered,
    ResultsError,
    StateFolderError,
    TaskLostError,
)
from greenworker.execution.ledger import HELD_BACK, Ledger
from greenworker.execution.links import Link, Links, children
from greenworker.execution.middleware import Companion, Companions
from greenworker.execution.outcome import (
    Failed,
    Ignored,
    Outcome,
    PutBack,
    Rejected,
    Retried,
    Revoked,
    Succeeded,
    TimedOut,
)
from greenworker.execution.request import FINISHED, SETTLE, Request
from greenworker.protocol.dead_letters import CRASHED, REJECTED, UNKNOWN
from greenworker.protocol.message import TaskMessage, as_sent
from greenworker.protocol.results import FAILURE, RETRY, STARTED, ResultMeta
from greenworker.results.record import unstorable
from greenworker.results.store import ResultStore, is_final

logger = logging.getLogger(__name__)


UNSENDABLE = (
    "the message that should replace the task's own cannot be sent: it cannot be encoded, or is larger than the broker "
    "allows; the worker's log says more"
)


class Disposal(enum.Enum):
    """What becomes of the delivery."""

    ACK = "ack"
    RETRY = "the retry is published, then ack"
    REJECT = "dead-letter queue or requeue, as the task asked"
    REQUEUE = "back to its queue"
    LOST = "nothing to give back: it was acked early"


_ACK, _LOST = Disposal.ACK, Disposal.LOST  # reached for every task: see broker/delivery.ACK
_REPLACED = (Retried, Ignored)  # Celery's Task.replace ends in Ignore

# The disposal of a delivery that is acked late, and of one that was acked early.
RULES: Mapping[type[Outcome], tuple[Disposal, Disposal]] = {
    Succeeded: (Disposal.ACK, Disposal.ACK),
    Failed: (Disposal.ACK, Disposal.ACK),
    TimedOut: (Disposal.ACK, Disposal.ACK),
    Retried: (Disposal.RETRY, Disposal.RETRY),
    Revoked: (Disposal.ACK, Disposal.ACK),
    Ignored: (Disposal.ACK, Disposal.ACK),
    Rejected: (Disposal.REJECT, Disposal.LOST),
    PutBack: (Disposal.REQUEUE, Disposal.LOST),
}


class Settler:
    """Channel requests. ``settle`` is called from slots alone, and at shutdown: the results store makes a caller wait
    when its queue is full, which is how a store that cannot keep up slows the tasks, and must not stop the loop.
    """

    def __init__(
        self,
        *,
        app: App,
        results: ResultStore,
        replacer: Replacer,
        links: Links,
        dead_letters: DeadLetters,
        ledger: Ledger,
        clock: Clock,
        companions: Companions,
    ) -> None:
        self._app = app
        self._results = results
        self._replacer = replacer
        self._links = links
        self._dead_letters = dead_letters
        self._ledger = ledger
        self._clock = clock
        self._companions = companions

    def settle(self, request: Request, outcome: Outcome) -> None:
        """See ``request``, whose stage is FINISHED, through to its end."""
        request.runtime = self._clock.monotonic() - request.started_at
        companions = self._companions.returned if request.returned else self._companions.new
        for settling in companions.succeeded if type(outcome) is Succeeded else companions.settling:
            settling(request, outcome)
        late, early = RULES[type(outcome)]
        disposal = late if request.delivery.settled is None else early
        if disposal is _LOST:
            logger.error(
                "Task %s acked its message when it started, so the message cannot go back and is lost", request
            )
            if isinstance(outcome, PutBack):
                outcome = Failed(TaskLostError("the worker stopped while it ran"), "")
            disposal = Disposal.ACK
        links = self._links.of(request, outcome) if request.message.linked else ()
        if request.delivery.settled is not None and (type(outcome) in _REPLACED or (links and outcome.error is None)):
            self._replacer.wait_for_room()
        if outcome.result_state is None or request.ignore_result or not self._results.keeps:
            self._stored(request, outcome, disposal, links)
            return
        meta = self._meta(request, outcome, outcome.result_state)
        if links:
            meta.children = children(links)
        self._store(request, outcome, meta, disposal, links)

    def refuse(
        self, message: TaskMessage, delivery: Delivery, exc: Exception, kind: str = UNKNOWN, reason: str = ""
    ) -> None:
        """A message that cannot become a request fails, so that its sender does not wait, and is buried.

        ``kind``: by default, that there is no task of its name. ``reason``: by default, what ``exc`` says.
        """
        free_lock(self._app, delivery.envelope)
        bury = functools.partial(self._dead_letters.bury, delivery, kind, reason or str(exc))
        if message.ignore_result:
            bury()
            return
        failure = ResultMeta.of(message, FAILURE, exc, date_done=self._clock.utcnow())
        if isinstance(exc, NotRegistered):  # what it says is read from there: see its class
            failure.result, failure.traceback = NotRegistered(message.task), str(exc)
        self._results.store(failure, bury)

    def bury(self, delivery: Delivery, kind: str, reason: str) -> None:
        """Have a message that no request can be made of keep out no equal ones, and bury it. In a slot."""
        free_lock(self._app, delivery.envelope)
        self._dead_letters.bury(delivery, kind, reason)

    def has_result(self, request: Request) -> bool:
        """Whether the final result of a task that may have been sent twice is there. In a slot: waits for the store."""
        if request.ignore_result:
            return False
        try:
            found = is_final(self._results.get(request.id))
        except (ResultsError, StateFolderError) as exc:
            logger.warning("Task %s may have run before, and runs: its result cannot be read: %s", request, exc)
            return False
        if found:
            logger.info("Task %s was sent twice, and has a result: it is not run again", request)
        return found

    # --- results ------------------------------------------------------------------------------------------------

    def _meta(self, request: Request, outcome: Outcome, state: str) -> ResultMeta:
        result = outcome.value if outcome.error is None else outcome.error
        done_at = None if state == RETRY else self._clock.utcnow()
        return ResultMeta.of(request.message, state, result, traceback=outcome.traceback or None, date_done=done_at)

    def _store(
        self, request: Request, outcome: Outcome, meta: ResultMeta, disposal: Disposal, links: Sequence[Link] = ()
    ) -> None:
        """Store ``meta``; the delivery follows when it is stored."""
        try:
            self._results.store(meta, functools.partial(self._stored, request, outcome, disposal, links))
            return
        except EncodeError as exc:
            logger.error(
                "Task %s: its result cannot be stored, and a failure is in its place: %s. Let the task return what "
                "[results] serializer can write, or set its ignore_result",
                request,
                exc,
            )
            meta = unstorable(meta, exc)
        if isinstance(outcome, Succeeded):  # whoever reads the result reads a failure
            outcome = Failed(meta.result, "")
            if request.message.linked:
                links = self._links.of(request, outcome)
                meta.children = children(links)
        self._results.store(meta, functools.partial(self._stored, request, outcome, disposal, links))

    def _stored(self, request: Request, outcome: Outcome, disposal: Disposal, links: Sequence[Link]) -> None:
        """Its result is where others find it, if it leaves one: now they are told, and the delivery follows."""
        companions = self._companions.returned if request.returned else self._companions.new
        for settled in companions.settled:
            settled(request, outcome)
        self._dispose(request, outcome, disposal, links)

    # --- deliveries ---------------------------------------------------------------------------------------------

    def _dispose(self, request: Request, outcome: Outcome, disposal: Disposal, links: Sequence[Link] = ()) -> None:
        if disposal is _ACK and not links:  # as nearly always
            request.settle(ACK)
            self._finish(request)
            return
        match disposal, outcome:
            case Disposal.ACK, _:
                self._links.send(request, links, functools.partial(self._finish, request))
            case Disposal.RETRY, Retried() as retried:
                self._retry(request, retried)
            case Disposal.REJECT, Rejected(requeue=False) as rejected:
                self._reject(request, rejected, links)
            case ((Disposal.REQUEUE | Disposal.REJECT), _):
                request.settle(Settlement.REQUEUE)
                self._finish(request)
            case _:
                raise AssertionError(f"{outcome} cannot end in {disposal}")

    def _reject(self, request: Request, outcome: Rejected, links: Sequence[Link]) -> None:
        """Send the message to the dead-letter queue, if its queue has one, after the ``links``."""
        kind, tries = (CRASHED, outcome.crashes) if outcome.crashes else (REJECTED, request.message.retries + 1)
        if self._dead_letters.is_for_broker(request.delivery, kind, outcome.reason):
            request.settle(Settlement.DISCARD)
            self._finish(request)
            return
        letter = self._dead_letters.letter(request.delivery, kind, outcome.reason, tries)
        last = [] if letter is None else [Link(request.message.id, request.message.task, letter)]
        self._dispose(request, outcome, Disposal.ACK, [*links, *last])

    def _retry(self, request: Request, outcome: Retried) -> None:
        if outcome.retry.sent:  # the task sent it itself, confirmed, and went on
            request.settle(ACK)
            self._finish(request)
            return
        try:
            came = request.task_context().as_it_came() or request.message
            message, _ = retry_message(came, outcome.retry, self._clock.utcnow())
            outgoing = self._app.outgoing_retry(message, outcome.retry, request.delivery.queue)
        except Exception as exc:  # the task chose what is in it: a mistake there must not leave the delivery unsettled
            self._fail(request, exc)
            return
        self.replace(request, outgoing)

    def replace(
        self, request: Request, outgoing: Outgoing, published: Callable[[], None] | None = None, *, moves: bool = False
    ) -> None:
        """Publish ``outgoing`` in place of the request's message; then the request is done with.

        ``published`` is called when it is on its queue, and must not block. ``moves`` as in Replacement.
        """
        if moves:
            self._tell_moved(outgoing)
        replacement = Replacement(request.delivery, outgoing, moves)
        self._replacer.put(replacement, functools.partial(self._replaced, request, replacement, published))

    def move(self, delivery: Delivery, queue: QueueSpec, published: Callable[[], None]) -> None:
        """Move a message, of which nothing was made, to ``queue`` as it is. ``published`` as in ``replace``."""
        envelope = delivery.envelope
        self._ledger.move(delivery, envelope.headers)
        outgoing = Outgoing(as_sent(envelope), queue.name, queue=queue)
        self._tell_moved(outgoing)
        replacement = Replacement(delivery, outgoing, moves=True)
        self._replacer.put(replacement, functools.partial(self._moved, replacement, published))

    def _tell_moved(self, outgoing: Outgoing) -> None:
        for moved in self._companions.returned.moved:
            moved(outgoing)

    def _moved(self, replacement: Replacement, published: Callable[[], None], fate: Fate) -> None:
        delivery = replacement.delivery
        if fate is Fate.PUBLISHED:
            self._remember_move(replacement)
            published()
        elif fate is Fate.UNSENDABLE:
            delivery.requeue()  # it comes again marked as redelivered, and is looked into then
        self._ledger.end_move(delivery)

    def _remember_move(self, replacement: Replacement) -> None:
        delivery = replacement.delivery
        if delivery.settled is not ACK:
            return
        envelope = delivery.envelope
        if replacement.outgoing.delay and HELD_BACK in envelope.headers:
            return  # when it is due, it will look as it does now
        self._ledger.remember_move(delivery, envelope, self._clock.monotonic())

    def _replaced(
        self, request: Request, replacement: Replacement, published: Callable[[], None] | None, fate: Fate
    ) -> None:
        if fate is Fate.PUBLISHED:
            request.settle(ACK)  # if its message came again meanwhile, and that one was not replaced
            if replacement.moves:
                # Parked or put aside: the same message will come again, perhaps marked as redelivered, and must not be
                # taken for finished work then.
                self._ledger.remove(request)
                self._remember_move(replacement)
            else:
                self._finish(request)
            if published is not None:
                published()
        elif fate is Fate.UNSENDABLE:
            self._fail(request, EncodeError(UNSENDABLE))
        else:
            again = functools.partial(self._replace_again, request, replacement, published, self._clock.monotonic())
            if not self._ledger.await_redelivery(request, replacement.delivery, again):
                again()

    def _replace_again(
        self, request: Request, replacement: Replacement, published: Callable[[], None] | None, dropped_at: float
    ) -> None:
        outgoing = replacement.outgoing.later(self._clock.monotonic() - dropped_at)
        self.replace(request, outgoing, published, moves=replacement.moves)

    def _fail(self, request: Request, exc: Exception) -> None:
        logger.error("Task %s: its next message cannot be sent, it has failed: %s", request, exc)
        failed = Failed(exc, "")
        self._store(request, failed, self._meta(request, failed, FAILURE), Disposal.ACK)

    def _finish(self, request: Request) -> None:
        if request.stage is FINISHED:
            request.move(SETTLE)
        if request.inflight is not None:
            request.leave_inflight()
        if request.delivery.settled is ACK:
            self._ledger.finish(request, self._clock.monotonic())
        else:
            self._ledger.remove(request)


def _go_on() -> None:
    """A state that no delivery waits for, but that no more than one delivery each leaves: storing it need not wait."""


class StartedResults(Companion):
    """Stores a STARTED result for each task that asks for one (``track_started``)."""

    def __init__(self, tasks: Registry[Task], results: ResultStore, hostname: str) -> None:
        self._tasks = tasks
        self._results = results
        self._where = {"pid": os.getpid(), "hostname": hostname}

    @property
    def in_force(self) -> bool:
        return any(task.track_started for task in self._tasks.values())

    def began(self, request: Request) -> None:
        if request.task.track_started and not request.ignore_result:
            self._results.store(ResultMeta.of(request.message, STARTED, self._where), _go_on)
