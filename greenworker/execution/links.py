"""Builds the messages that follow a task: links, the next task of a chain, and errbacks (see app/links.py).

Rules:

* The broker confirms every link before the task's message is acked (settlement.py). If the process is killed in
  between, the message is redelivered, and the task runs and sends its links again. No link is lost.
* An invalid link is logged with the task's id. It does not affect the outcome, the ack or the other links.
"""

from __future__ import annotations

import itertools
import logging
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from greenworker.app import links
from greenworker.app.app import App
from greenworker.app.context import TaskContext
from greenworker.app.send import outages, workflows
from greenworker.app.send.messages import id_of
from greenworker.app.signature import Signature
from greenworker.base.clock import Clock
from greenworker.base.records import record
from greenworker.broker.publisher import Outgoing
from greenworker.broker.results.record import unstorable
from greenworker.broker.results.store import ResultStore
from greenworker.errors import EncodeError, TaskLostError
from greenworker.execution.interruption import TimedCalls
from greenworker.execution.outcome import Outcome, Revoked, Succeeded
from greenworker.execution.request import Request
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.results import FAILURE, ResultMeta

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
        self.on_unsent: Callable[[list[TaskMessage], Exception], None] = lambda tasks, exc: None  # set by the settler
        self.is_job_revoked: Callable[[TaskMessage], bool] = lambda task: False  # set by the worker

    # --- in the slot --------------------------------------------------------------------------------------------

    def of(self, request: Request, outcome: Outcome) -> list[Link]:
        """Return the messages that follow ``outcome``.

        Also call the errbacks that run in this worker instead of being sent. That cannot wait until the result is
        stored, because those steps run in the result writer's thread, which must not block on user code.
        """
        if isinstance(outcome, Succeeded):
            request.note_success()
            following = links.after_success(self._app, request.message, outcome.value)
        elif outcome.result_state == FAILURE or is_terminated(outcome):
            following = self._after_failure(request, outcome)
        else:
            if abandoned_by(request.message, outcome):
                self._fail_chain(request, outcome)
            return []
        return [link for each in following for link in self._links_of(request, each)]

    def _after_failure(self, request: Request, outcome: Outcome) -> list[links.FollowUp]:
        exc, trace = outcome.error, outcome.traceback or None
        assert exc is not None
        to_send, to_call = links.after_failure(self._app, request.message)
        for errback in to_call:
            self._call(request, errback, exc, trace)
        self._fail_chain(request, outcome)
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

    def _fail_chain(self, request: Request, outcome: Outcome) -> None:
        """Store failures for the rest of the chain, which will not run, so that callers do not wait forever."""
        state, exc, message = outcome.result_state, outcome.error, request.message
        assert state is not None
        tasks = abandoned_by(message, outcome)
        if request.ignore_result:  # later steps may keep their results all the same
            tasks = [each for each in tasks if (known := self._app.tasks.find(each.task)) and not known.ignore_result]
        self.store_failures(message, tasks, state, exc, outcome.traceback or None)

    def store_failures(
        self, cause: TaskMessage, tasks: Iterable[TaskMessage], state: str, exc: Any, trace: str | None = None
    ) -> None:
        """Store ``exc`` as the result of ``tasks``, which were to follow ``cause``."""
        for task in tasks:
            meta = ResultMeta(task.id, state, exc, traceback=trace, date_done=self._clock.utcnow())
            meta.reply_to, meta.correlation_id = task.reply_to or cause.reply_to, task.id
            self._store(cause, meta)

    def _store(self, cause: TaskMessage, meta: ResultMeta) -> None:
        try:
            self._results.store(meta, _do_nothing)
        except EncodeError as exc:
            logger.error(
                "Task %s[%s]: the result of %s, next in its chain, cannot be stored: %s",
                cause.task,
                cause.id,
                meta.task_id,
                exc,
            )
            self._results.store(unstorable(meta, exc), _do_nothing)

    def _links_of(self, request: Request, following: links.FollowUp) -> list[Link]:
        """Return the links for one signature: usually one, see ``Client.prepare_all``."""
        signature = following.signature
        try:
            messages = workflows.messages(self._app, signature, following.args, following.options)
        except Exception as exc:  # another program may have written anything into the signature, or the router failed
            logger.error("Task %s: its link %s is not sent: %s: %s", request, signature.task, type(exc).__name__, exc)
            unsent = later_tasks([signature, *following.options.get("chain", ())])
            self.store_failures(request.message, unsent, FAILURE, exc)
            self.on_unsent(unsent, exc)
            return []
        return [Link(id_of(outgoing), outgoing.envelope.headers["task"], outgoing) for outgoing in messages]

    # --- for a task that has no request here; these block ---------------------------------------------------------

    def send_now(self, parent: TaskMessage, signature: Any, args: tuple[Any, ...]) -> None:
        """Send a signature that follows ``parent``, and wait for the broker's confirmation."""
        lineage = {"parent_id": parent.id, "root_id": parent.root_id or parent.id}
        messages = workflows.messages(self._app, signature, args, lineage)
        outages.publish(self._app.publisher, messages, outages.TASK_PUBLISH_TIMEOUT)

    def call_errbacks(self, task: TaskMessage, exc: Exception) -> None:
        """Call or send the errbacks of a task that cannot run."""
        to_send, to_call = links.after_failure(self._app, task)
        for errback in to_call:
            links.call(self._app, errback, TaskContext.of(task), exc, None)
        for each in to_send:
            try:
                self.send_now(task, each.signature, each.args)
            except Exception as error:  # as for any link
                logger.error("Task %s[%s]: its link_error is not sent: %r", task.task, task.id, error)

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
            self._store(request.message, meta)


def is_terminated(outcome: Outcome) -> bool:
    """Return whether a revoke stopped the running task. That calls its errbacks, unlike a revoke before it starts."""
    return isinstance(outcome, Revoked) and outcome.reason == "terminated"


def abandoned_by(message: TaskMessage, outcome: Outcome) -> list[TaskMessage]:
    """Return the tasks of the chain of ``message`` that get its outcome as their result, because they will not run.

    After a task that was revoked before it started they stay pending, as in Celery, unless a chord waits for one,
    or the whole job is revoked.
    """
    if not message.chain or not (outcome.result_state == FAILURE or isinstance(outcome, Revoked)):
        return []
    tasks = later_tasks(message.chain)
    skipped = isinstance(outcome, Revoked) and not is_terminated(outcome) and not outcome.with_job
    return [] if skipped and not any(task.chord for task in tasks) else tasks


def later_tasks(signatures: Iterable[Any], *, with_headers: bool = False) -> list[TaskMessage]:
    """Return the tasks with an id in ``signatures`` and in the chains that follow them.

    Of a chord, return only the body, unless ``with_headers``.
    """
    found: dict[str, TaskMessage] = {}
    pending = deque(signatures)
    while pending:
        signature = pending.popleft()
        task, members = as_message(signature), members_of(signature)
        if members is not None and with_headers:
            kwargs = _field(signature, "kwargs", dict) or {}
            pending += _field(kwargs, "header", list | tuple) or [kwargs.get("header")]
        if task.id not in found or (members and with_headers):
            pending += [*(members or ()), *(task.chain or ())]
        if task.id and members is None:
            found.setdefault(task.id, task)
    return list(found.values())


def members_of(signature: Any) -> list[Any] | None:
    """Return the tasks of a chain or group, or the body of a chord. None for a single task."""
    kind, kwargs = _field(signature, "subtask_type", str), _field(signature, "kwargs", Mapping)
    if kind == "chord":
        return [_field(kwargs, "body", Mapping)]
    return list(_field(kwargs, "tasks", list | tuple) or ()) if kind in {"chain", "group"} else None


def as_message(signature: Any) -> TaskMessage:
    """Return what a signature says about its task's place in a workflow. Whatever is malformed is left out."""
    options = _field(signature, "options", Mapping)
    task_id, errback = _field(options, "task_id", str) or "", _field(options, "link_error", Mapping)
    return TaskMessage(
        task_id,
        _field(signature, "task", str) or "",
        group=_field(options, "group_id", str),
        group_index=_field(options, "group_index", int),
        reply_to=_field(options, "reply_to", str),
        correlation_id=task_id,
        errbacks=[errback] if errback else _field(options, "link_error", list),
        chain=_field(options, "chain", list),
        chord=_field(options, "chord", dict),
        headers=_field(options, "headers", dict) or {},
    )


def _field(mapping: Any, name: str, kind: Any) -> Any:
    value = mapping.get(name) if isinstance(mapping, Mapping) else None
    return value if isinstance(value, kind) else None


def children(sent: Sequence[Link]) -> list[Any]:
    """Return the links in Celery's format for a task's children: ``((id, parent), children)`` for each."""
    found: list[Any] = []
    for group_id, run in itertools.groupby(sent, lambda link: link.outgoing.envelope.headers.get("group")):
        tasks = [[[link.task_id, None], None] for link in run]
        found += [[[group_id, None], tasks]] if group_id and len(tasks) > 1 else tasks
    return found


def _do_nothing() -> None:
    """With a callback, ``store`` never blocks. No message waits for these results."""
