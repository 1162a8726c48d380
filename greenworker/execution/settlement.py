"""The path of a result: from a task's outcome to the ack of its message.

``Settler.settle`` and ``Settler._complete`` hold the whole sequence, top to bottom:

1. Decide. Run the ``on_outcome`` hooks, look up the outcome in ``disposal`` and build the task's links. Hand a
   failure to ``keep_failed``, for which no later step waits.
2. Store the result. If the task is a part of a chord, count it (chords.py).
3. Notify middleware (the ``after_store`` hooks), which sends the task's event.
4. Publish the links, the retry or the dead letter.
5. Settle the message: ack, requeue or discard it.
6. Release the request from the ledger.

Rules:

* A step starts only after the previous one is confirmed, so a crash at any point leads to a redelivery, never to a lost
  result or link.
* No slot waits for the result store or the broker. Steps that would wait are written as generators (``sequences``), so
  code after a ``yield`` must not block.
* A message that was acked early, when its task started, ignores any later settlement (``Delivery.settle``).
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable, Sequence
from contextvars import Context, copy_context
from functools import partial
from typing import Any

from greenworker.app.app import App
from greenworker.app.retries import retry_message
from greenworker.app.send.unique import release_lock
from greenworker.base.clock import Clock, Timer
from greenworker.broker.dead_letters import DeadLetters
from greenworker.broker.delivery import Delivery, Settlement
from greenworker.broker.limits.store import is_ordered_queue
from greenworker.broker.publisher import Outgoing, Replacement
from greenworker.broker.replacer import Addition, Fate, Replacer
from greenworker.broker.results.record import unstorable
from greenworker.broker.results.store import BufferedResults, ResultStore, is_final
from greenworker.errors import (
    EncodeError,
    NotRegistered,
    ResultsError,
    StateFolderError,
    WorkerLostError,
)
from greenworker.execution.chords import AppChords, Chords, is_part
from greenworker.execution.disposal import RULES, Disposal, needs_copy, report_lost
from greenworker.execution.inflight import SUCCEEDED
from greenworker.execution.ledger import Ledger
from greenworker.execution.links import Link, LinkBuilder, abandoned_by, as_message, children, later_tasks
from greenworker.execution.middleware.base import MiddlewareStack
from greenworker.execution.moves import Moves
from greenworker.execution.outcome import (
    Failed,
    Outcome,
    Rejected,
    Retried,
    Succeeded,
)
from greenworker.execution.request import Move, Request, Stage
from greenworker.execution.sequences import Operation, Steps, await_redelivery, run_sequence
from greenworker.protocol.attempts import attempt_number
from greenworker.protocol.dead_letters import CRASHED, REJECTED, UNKNOWN
from greenworker.protocol.message import TaskMessage, as_sent
from greenworker.protocol.redelivery import as_first_delivery
from greenworker.protocol.results import FAILURE, READY_STATES, RETRY, ResultMeta

logger = logging.getLogger(__name__)


RESULT_LOST = "The task succeeded, but its worker exited before the result was stored."

# The error of a task whose retry or replacement the broker will never accept.
UNSENDABLE = (
    "the message that should replace the task's own cannot be sent: it cannot be encoded, or is larger than the broker "
    "allows; see the worker's log for details"
)


class Settler:
    """Takes finished requests through the steps above, and disposes of messages that do not run here.

    A subclass may override ``settle`` and ``refuse`` to act first, and ``prepare_result`` to change what is stored.
    It may use ``app``, ``results`` and ``timer``. The order of the steps is fixed.
    """

    def __init__(
        self,
        *,
        app: App,
        results: ResultStore,
        replacer: Replacer,
        links: LinkBuilder,
        dead_letters: DeadLetters,
        ledger: Ledger,
        clock: Clock,
        timer: Timer,
        middleware: MiddlewareStack,
    ) -> None:
        self.app = app
        self.results = results
        self.timer = timer
        self._replacer = replacer
        self._links = links
        self._dead_letters = dead_letters
        self._ledger = ledger
        self._clock = clock
        self._middleware = middleware
        self._chords = self.open_chords()
        self.moves = Moves(ledger, clock, middleware, self._give_up_move)
        # Called with each outcome other than a success after which the message is gone. Neither blocks nor raises.
        self.keep_failed: Callable[[Request, Outcome], None] = lambda request, outcome: None
        links.on_unsent = self._count_unsent

    # --- the sequence -------------------------------------------------------------------------------------------

    def settle(self, request: Request, outcome: Outcome) -> None:  # noqa: PLR0912 - a helper costs every task a call
        """Start the sequence for a request in stage FINISHED. It may complete after this returns.

        Call this from a slot or at shutdown, never from the consumer loop: step 1 runs user code and may block.
        """
        # 1. Decide.
        request.runtime = self._clock.monotonic() - request.started_at
        hooks = self._middleware.new
        if request.returned:
            hooks = self._middleware.returned
        succeeded = type(outcome) is Succeeded
        outcome_hooks = hooks.on_outcome
        if succeeded:
            outcome_hooks = hooks.on_success
        for hook in outcome_hooks:
            hook(request, outcome)

        disposal, after_early_ack = RULES[type(outcome)]
        acked = request.delivery.settled is not None
        if acked:
            disposal = after_early_ack
        if not succeeded and needs_copy(outcome, acked=acked):
            disposal = Disposal.REPUBLISH
        elif disposal is Disposal.LOST:
            outcome = report_lost(request, outcome)
            disposal = Disposal.ACK
        if not succeeded and disposal is Disposal.ACK:
            self.keep_failed(request, outcome)

        links: Sequence[Link] = ()
        if request.message.linked:
            links = self._links.of(request, outcome)
        if acked:  # the prefetch limit does not cover acked messages, so they need backpressure of their own
            is_replaced = type(outcome) is Retried
            continues_workflow = links and outcome.error is None
            if is_replaced or continues_workflow:
                self._replacer.wait_for_capacity()
        write_result = self.prepare_result(request, outcome, links)

        # Nearly every task has nothing to publish, and takes a fast path that saves the generator's 2 microseconds.
        has_nothing_to_publish = disposal is Disposal.ACK and not links
        has_parts_to_count = has_nothing_to_publish and request.message.linked and self.parts(request, outcome)
        if has_nothing_to_publish and not has_parts_to_count:
            if write_result is None:
                self._complete_fast(request, outcome)
                return
            if succeeded and request.inflight is not None:
                request.inflight.mark(SUCCEEDED)
            try:
                write_result(partial(self._complete_fast, request, outcome))
                return
            except EncodeError:
                pass  # step 2 gets the same error, and handles it
        run_sequence(self._complete(request, outcome, disposal, write_result, links))

    def _complete(
        self,
        request: Request,
        outcome: Outcome,
        disposal: Disposal,
        write_result: Operation | None,
        links: Sequence[Link],
    ) -> Steps[None]:
        # 2. Store the result.
        context = copy_context()  # still the task's
        if write_result is not None:
            try:
                yield write_result
            except EncodeError as exc:
                outcome, links = yield from self._store_encode_error(request, outcome, links, exc)
        yield from self._count_parts(request, outcome, context)

        # 3. Notify middleware.
        self._notify(request, outcome)

        # 4. Publish what follows the task.
        settlement = Settlement.ACK
        if links or disposal is not Disposal.ACK:
            settlement = yield from self._publish(request, outcome, disposal, links)

        # 5. Settle the message. Often the last publish has acked it, but not a redelivery that arrived meanwhile.
        request.settle(settlement)

        # 6. Release the request. If a copy will come, it must not be taken for a redelivery of a finished task.
        self._release(request, finished=disposal is not Disposal.REPUBLISH)

    def _complete_fast(self, request: Request, outcome: Outcome) -> None:
        """Run steps 3, 5 and 6 for a message that only needs an ack."""
        hooks = self._middleware.new
        if request.returned:
            hooks = self._middleware.returned
        for hook in hooks.after_store:
            hook(request, outcome)
        request.settle(Settlement.ACK)
        self._release(request)

    # --- step 1: what a subclass may override -------------------------------------------------------------------

    def prepare_result(self, request: Request, outcome: Outcome, links: Sequence[Link]) -> Operation | None:
        """Return the operation that stores the result in step 2, or None if there is nothing to store."""
        if outcome.result_state is None or request.ignore_result or not self.results.enabled:
            return None
        meta = self._meta(request, outcome)
        if links:
            meta.children = children(links)
        return partial(self.results.store, meta)

    def open_chords(self) -> tuple[Chords, BufferedResults] | None:
        """Return what ends chords and the store that counts their parts, or None if the settler does not count."""
        store = self.results
        if not isinstance(store, BufferedResults) or store.groups is None:
            return None
        return AppChords(self.app, store, self._links, self._clock), store

    def parts(self, request: Request, outcome: Outcome) -> list[TaskMessage]:
        """Return the parts of chords that end with ``outcome``: the task itself, or later tasks of its chain."""
        if outcome.result_state not in READY_STATES:
            return []
        ended = (request.message, *abandoned_by(request.message, outcome))
        return [task for task in ended if is_part(task)]

    # --- step 2: store the result -------------------------------------------------------------------------------

    def _meta(self, request: Request, outcome: Outcome) -> ResultMeta:
        state = outcome.result_state
        assert state is not None
        result = outcome.value
        if outcome.error is not None:
            result = outcome.error
        done_at = None
        if state != RETRY:  # which is not the task's end
            done_at = self._clock.utcnow()
        return ResultMeta.of(request.message, state, result, traceback=outcome.traceback or None, date_done=done_at)

    def _store_encode_error(
        self, request: Request, outcome: Outcome, links: Sequence[Link], exc: EncodeError
    ) -> Steps[tuple[Outcome, Sequence[Link]]]:
        """Store a failure instead of a result that cannot be serialized. Return the outcome and links that apply."""
        log_unstorable(request, exc)
        meta = self._meta(request, outcome)
        if links:
            meta.children = children(links)
        meta = unstorable(meta, exc)
        if isinstance(outcome, Succeeded):  # the caller will read a failure, so errbacks run instead of callbacks
            outcome = Failed(meta.result, "")
            self.keep_failed(request, outcome)
            if request.message.linked:
                links = self._links.of(request, outcome)
                meta.children = children(links)
        yield partial(self.results.store, meta)
        return outcome, links

    def _count_parts(self, request: Request, outcome: Outcome, context: Context) -> Steps[None]:
        result = outcome.value
        if outcome.error is not None:
            result = outcome.error
        for task in self.parts(request, outcome):
            yield partial(self._count, task, outcome.result_state, result, context)

    def _count(self, task: TaskMessage, state: Any, result: Any, context: Context, done: Callable[[], None]) -> None:
        if self._chords is not None:
            chords, store = self._chords
            store.writer.put(chords.record(task, state, result, context, done))
            return
        logger.error(
            "Task %s[%s] is a part of a chord whose body will not be sent: chords need [results] url to be Redis, "
            "PostgreSQL or the embedded store",
            task.task,
            task.id,
        )
        done()

    def _count_unsent(self, tasks: list[TaskMessage], exc: Exception) -> None:
        for task in filter(is_part, tasks):
            self._count(task, FAILURE, exc, Context(), lambda: None)

    # --- step 3: notify middleware ------------------------------------------------------------------------------

    def _notify(self, request: Request, outcome: Outcome) -> None:
        hooks = self._middleware.new
        if request.returned:
            hooks = self._middleware.returned
        for hook in hooks.after_store:
            hook(request, outcome)

    # --- step 4: publish ----------------------------------------------------------------------------------------

    def _publish(
        self, request: Request, outcome: Outcome, disposal: Disposal, links: Sequence[Link]
    ) -> Steps[Settlement]:
        """Publish whatever must be confirmed before the ack. Return how to settle the message."""
        match disposal, outcome:
            case (Disposal.REQUEUE, _) | (Disposal.REJECT, Rejected(requeue=True)):
                return Settlement.REQUEUE
            case Disposal.REPUBLISH, _:
                envelope = as_first_delivery(as_sent(request.delivery.envelope), self._clock.utcnow())
                copy = Outgoing(envelope, request.delivery.queue)
                if is_ordered_queue(request.delivery.fetched_from):
                    copy = Outgoing(envelope, request.delivery.fetched_from, is_first=True)
                links = [Link(request.message.id, request.message.task, copy)]
            case Disposal.REJECT, Rejected(reason=reason, crashes=crashes):
                if crashes:
                    kind = CRASHED
                    tries = crashes
                else:
                    kind = REJECTED
                    tries = attempt_number(request.message.retries, request.message.headers)
                if self._dead_letters.is_left_to_broker(request.delivery, kind, reason):
                    return Settlement.DISCARD
                dead_letter = self._dead_letters.make_dead_letter(request.delivery, kind, reason, tries)
                if dead_letter is not None:  # None if the queue has no dead-letter queue
                    links = [*links, Link(request.message.id, request.message.task, dead_letter)]
            case Disposal.RETRY, Retried() as retried if not retried.retry.sent:  # sent: the task has done it itself
                yield from self._publish_retry(request, retried)
        yield from self._publish_links(request, links)
        return Settlement.ACK

    def _publish_links(self, request: Request, links: Sequence[Link]) -> Steps[None]:
        """Publish ``links`` one at a time. The last one replaces the request's message, which acks it."""
        while links:
            link = links[0]
            delivery = request.delivery
            entry: Addition | Replacement
            if len(links) > 1:
                entry = Addition(delivery, link.outgoing)
            else:
                entry = Replacement(delivery, link.outgoing)
            fate = yield partial(self._replacer.put, entry)
            if fate is Fate.DROPPED:
                waited = yield from await_redelivery(request, delivery, self._ledger, self._clock)
                links = [dataclasses.replace(each, outgoing=each.outgoing.later(waited)) for each in links]
                continue
            if fate is Fate.UNSENDABLE:
                logger.error("Task %s: its link %s cannot be sent; see the preceding lines", request, link.task)
                self._links.fail_unsendable(request, link)
                self._abandon_chain(request.message, link)
            links = links[1:]

    def _abandon_chain(self, message: TaskMessage, unsendable: Link) -> None:
        """If ``unsendable`` is the next step of the chain of ``message``, fail the steps after it, and their chord."""
        later = later_tasks(message.chain or ())
        others = [task for task in later if task.id != unsendable.task_id]
        is_step_of_chain = len(others) < len(later)
        if is_step_of_chain and self.results.enabled:
            exc = EncodeError(f"task {unsendable.task} was not sent: the broker does not accept its message")
            self._links.store_failures(message, others, FAILURE, exc)
            self._count_unsent(later, exc)

    def _publish_retry(self, request: Request, outcome: Retried) -> Steps[None]:
        try:
            original = request.task_context().original_message() or request.message
            message, _ = retry_message(original, outcome.retry, self._clock.utcnow())
            outgoing = self.app.outgoing_retry(message, outcome.retry, request.delivery.queue)
        except Exception as exc:  # the task chose the contents, and its mistake must not leave the message unsettled
            yield from self._fail(request, exc)
            return
        replacement = yield from self._publish_replacement(request, outgoing)
        if replacement is None:
            yield from self._fail(request, EncodeError(UNSENDABLE))

    def _publish_replacement(self, request: Request, outgoing: Outgoing) -> Steps[Replacement | None]:
        """Replace the request's message with ``outgoing``. Return what was published, or None if it is unsendable."""
        while True:
            replacement = Replacement(request.delivery, outgoing)
            fate = yield partial(self._replacer.put, replacement)
            if fate is Fate.PUBLISHED:
                return replacement
            if fate is not Fate.DROPPED:
                return None
            waited = yield from await_redelivery(request, replacement.delivery, self._ledger, self._clock)
            outgoing = outgoing.later(waited)

    def _fail(self, request: Request, exc: Exception) -> Steps[None]:
        """Repeat steps 2 and 3 with a failure, for a request whose replacement message cannot be sent."""
        logger.error("Task %s failed because its next message cannot be sent: %s", request, exc)
        failed = Failed(exc, "")
        self.keep_failed(request, failed)
        try:
            yield partial(self.results.store, self._meta(request, failed))
        except EncodeError as error:
            yield from self._store_encode_error(request, failed, (), error)
        yield from self._count_parts(request, failed, Context())
        self._notify(request, failed)

    def _give_up_move(self, request: Request) -> Steps[None]:
        yield from self._fail(request, EncodeError(UNSENDABLE))
        request.settle(Settlement.ACK)
        self._release(request)

    # --- step 6: release ----------------------------------------------------------------------------------------

    def _release(self, request: Request, finished: bool = True) -> None:
        if request.stage is Stage.FINISHED:
            request.move(Move.SETTLE)
        if request.inflight is not None:
            request.leave_inflight()
        if finished and request.delivery.settled is Settlement.ACK:
            self._ledger.finish(request, self._clock.monotonic())
        else:
            self._ledger.remove(request)

    # --- messages that do not run here --------------------------------------------------------------------------

    def has_result(self, request: Request) -> bool:
        """Return whether a task that may have been sent twice already has a final result. Blocks on the store."""
        if request.ignore_result:
            return False
        try:
            found = self.recount(request.message)
        except (ResultsError, StateFolderError) as exc:
            logger.warning("Task %s may have run before, but its result cannot be read; running it: %s", request, exc)
            return False
        if found:
            logger.info("Task %s was sent twice and already has a result; not running it again", request)
        return found

    def recount(self, message: TaskMessage) -> bool:
        """Return whether a task has a final result. If so, count it for its chord, which a crash may have prevented."""
        meta = self.app.results.get(message.id)
        if meta is None or not is_final(meta):
            return False
        self.count_now([message], meta.status, meta.result)
        return True

    def count_now(self, tasks: Sequence[TaskMessage], state: str, result: Any) -> None:
        """Count those of ``tasks`` that are parts of chords. Blocks."""
        if self._chords is not None:
            chords, _ = self._chords
            for task in filter(is_part, tasks):
                chords.count_now(task, state, result)

    def store_lost_result(self, request: Request, reason: str) -> None:
        """Store a failure in place of a success, so that the caller stops waiting. Call no errback or hook. Blocks."""
        message = request.message
        exc = WorkerLostError(reason)
        self.results.store(self._meta(request, Failed(exc, "")))
        if not request.ignore_result:  # links are sent after the result is stored, so these will never run
            self._links.store_failures(message, later_tasks([*(message.chain or ()), message.chord]), FAILURE, exc)

    def fail_workflow(self, message: TaskMessage, exc: Exception) -> None:
        """Call the errbacks of a task that cannot run, and fail its chain and its chord. Blocks."""
        later = later_tasks(message.chain or ())
        self._links.call_errbacks(message, exc)
        if not message.ignore_result:
            self._links.store_failures(message, later, FAILURE, exc)
        self.count_now([message, *later], FAILURE, exc)

    def refuse(
        self, message: TaskMessage, delivery: Delivery, exc: Exception, kind: str = UNKNOWN, reason: str = ""
    ) -> None:
        """Dead-letter a message that cannot become a request, after storing a failure so that its caller stops waiting.

        ``kind`` defaults to "unknown task", and ``reason`` to the text of ``exc``.
        """
        release_lock(self.app, delivery.envelope)
        if message.linked:
            workflow_error = exc
            if isinstance(exc, NotRegistered):
                workflow_error = NotRegistered(message.task)
            self.fail_workflow(message, workflow_error)
        dead_letter = partial(self._dead_letters.dead_letter, delivery, kind, reason or str(exc))
        if message.ignore_result:
            dead_letter()
            return
        failure = ResultMeta.of(message, FAILURE, exc, date_done=self._clock.utcnow())
        if isinstance(exc, NotRegistered):  # clients read the explanation from the traceback: see that class
            failure.result = NotRegistered(message.task)
            failure.traceback = str(exc)
        self.results.store(failure, dead_letter)

    def dead_letter(self, delivery: Delivery, kind: str, reason: str) -> None:
        """Release the unique lock of an undecodable message and dead-letter it. Call this from a slot."""
        release_lock(self.app, delivery.envelope)
        self._dead_letters.dead_letter(delivery, kind, reason)


def log_unstorable(request: Request, exc: EncodeError) -> None:
    """Log that a task's result cannot be encoded."""
    logger.error(
        "Task %s: its result cannot be stored, so a failure is stored instead: %s. Return a value that "
        "[results] serializer supports, or set the task's ignore_result",
        request,
        exc,
    )


def log_unsent_links(request: Request) -> None:
    """Log the tasks that were to follow a success, if its worker has stopped before they were certainly sent."""
    message = request.message
    signatures = [*(message.callbacks or ()), *reversed(message.chain or ()), message.chord]
    names = []
    for signature in filter(None, signatures):
        task = as_message(signature)
        if task.id:
            names.append(f"{task.task}[{task.id}]")
        else:
            names.append(task.task)
    if names:
        logger.error(
            "Task %s succeeded, but its worker stopped, so what follows it may not have been sent: %s. No errback is "
            "called. If those tasks neither run nor wait in their queues, send them again",
            request,
            ", ".join(names),
        )
