"""Builds the messages that follow a task: links, the next task of a chain, and errbacks (see app/links.py).

Rules:

* The broker confirms every link before the task's message is acked (settlement.py). If the process is killed in
  between, the message is redelivered, and the task runs and sends its links again. No link is lost.
* An invalid link is logged with the task's id. It does not affect the outcome, the ack or the other links.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from typing import Any

from greenworker.app import links
from greenworker.app.app import App
from greenworker.app.options import SendOptions
from greenworker.app.send.messages import id_of
from greenworker.app.signature import Signature
from greenworker.base.clock import Clock
from greenworker.base.records import record
from greenworker.broker.publisher import Outgoing
from greenworker.errors import EncodeError, TaskLostError
from greenworker.execution.interruption import TimedCalls
from greenworker.execution.outcome import Outcome, Succeeded
from greenworker.execution.request import Request
from greenworker.protocol.results import FAILURE, ResultMeta
from greenworker.results.record import unstorable
from greenworker.results.store import ResultStore

logger = logging.getLogger(__name__)

ERRBACK_TIMEOUT = 30.0  # seconds for an errback that runs in this worker, if the pool can interrupt it


@record
class Link:
    """A message that follows a task, with the id and name of the task that it calls."""

    task_id: str
    task: str
    outgoing: Outgoing


class LinkBuilder:
    """Builds the links of finished requests, and stores failures for links that will never run."""

    def __init__(self, app: App, results: ResultStore, *, clock: Clock, errbacks: TimedCalls) -> None:
        """``errbacks`` applies a timeout to errbacks that run here, since the task's own limits no longer apply."""
        self._app = app
        self._results = results
        self._clock = clock
        self._errbacks = errbacks

    # --- in the slot --------------------------------------------------------------------------------------------

    def of(self, request: Request, outcome: Outcome) -> list[Link]:
        """Return the messages that follow ``outcome``.

        Also call the errbacks that run in this worker instead of being sent. That cannot wait until the result is
        stored, because those steps run in the result writer's thread, which must not block on user code.
        """
        if isinstance(outcome, Succeeded):
            following = links.after_success(self._app, request.message, outcome.value)
        elif outcome.result_state == FAILURE:
            following = self._after_failure(request, outcome)
        else:
            return []
        return [link for each in following for link in self._links_of(request, each)]

    def _after_failure(self, request: Request, outcome: Outcome) -> list[links.FollowUp]:
        exc, trace = outcome.error, outcome.traceback or None
        assert exc is not None
        to_send, to_call = links.after_failure(self._app, request.message)
        for errback in to_call:
            self._call(request, errback, exc, trace)
        self._fail_chain(request, exc, trace)
        return to_send

    def _call(self, request: Request, errback: Signature, exc: BaseException, trace: str | None) -> None:
        run = request.run
        if run is None or isinstance(exc, TaskLostError):  # at shutdown this may not be the task's slot
            logger.error("Task %s: its link_error %s is not called: %s", request, errback.task, exc)
            return
        try:
            self._errbacks.call(lambda: links.call(self._app, errback, request.task_context(), exc, trace), run)
        except BaseException as interruption:  # it timed out or raised SystemExit; the task's outcome stands
            logger.error("Task %s: its link_error %s was interrupted: %r", request, errback.task, interruption)

    def _fail_chain(self, request: Request, exc: BaseException, trace: str | None) -> None:
        """Store failures for the rest of the chain, which will not run, so that callers do not wait forever."""
        if not request.ignore_result:
            self._fail_all(request, self._steps(request, request.message.chain), exc, trace)

    def _steps(self, request: Request, chain: Iterable[Any] | None) -> list[Signature]:
        return links.signatures(self._app, request.message, chain, "chain")

    def _fail_all(self, request: Request, steps: Iterable[Signature], exc: BaseException, trace: str | None) -> None:
        message, now = request.message, self._clock.utcnow()
        for step in steps:
            task_id, reply_to = step.options.get("task_id"), step.options.get("reply_to") or message.reply_to
            if isinstance(task_id, str) and task_id:
                meta = ResultMeta(task_id, FAILURE, exc, traceback=trace, date_done=now)
                meta.reply_to, meta.correlation_id = reply_to, task_id
                self._store(request, meta)

    def _store(self, request: Request, meta: ResultMeta) -> None:
        try:
            self._results.store(meta, _do_nothing)
        except EncodeError as exc:
            logger.error(
                "Task %s: the result of %s, next in its chain, cannot be stored: %s", request, meta.task_id, exc
            )
            self._results.store(unstorable(meta, exc), _do_nothing)

    def _links_of(self, request: Request, following: links.FollowUp) -> list[Link]:
        """Return the links for one signature: usually one, see ``Client.prepare_all``."""
        signature = following.signature
        try:
            args, kwargs, options = signature.merged(following.args, None, following.options)
            known = {name: value for name, value in options.items() if name in SendOptions.__annotations__}
            if len(known) < len(options):
                logger.debug(
                    "Task %s: ignoring unsupported options of its link %s: %s",
                    request,
                    signature.task,
                    {*options} - {*known},
                )
            messages = self._app.prepare_all(signature.task, args, kwargs, known)
        except Exception as exc:  # another program may have written anything into the signature, or the router failed
            logger.error("Task %s: its link %s is not sent: %s: %s", request, signature.task, type(exc).__name__, exc)
            self._fail_all(request, [signature, *self._steps(request, signature.options.get("chain"))], exc, None)
            return []
        return [Link(id_of(outgoing), signature.task, outgoing) for outgoing in messages]

    # --- from anywhere ------------------------------------------------------------------------------------------

    def fail_unsendable(self, request: Request, link: Link) -> None:
        """Store a failure for a link that the broker will never accept. A subclass may override this; do not block."""
        envelope = link.outgoing.envelope
        if not envelope.headers.get("ignore_result"):
            exc = EncodeError(
                f"task {link.task} was not sent: the broker does not accept its message, which may be too large"
            )
            meta = ResultMeta(link.task_id, FAILURE, exc, date_done=self._clock.utcnow())
            meta.reply_to, meta.correlation_id = envelope.properties.get("reply_to") or None, link.task_id
            self._store(request, meta)


def children(sent: Sequence[Link]) -> list[Any]:
    """Return the links in Celery's format for a task's children: ``((id, parent), children)`` for each."""
    return [[[link.task_id, None], None] for link in sent]


def _do_nothing() -> None:
    """With a callback, ``store`` never blocks. No message waits for these results."""
