"""Finds the tasks to send after a task: its links and the rest of its chain on success, its errbacks on failure.

The rules are Celery's. A link receives the result as its first argument. An errback that is registered in this process
and takes more than one argument is called inline with ``(request, exc, traceback)``. Any other errback, and every one
with ``bind=True`` (so that it can retry), is sent as a task with the failed task's id.

Malformed signatures are only logged. They do not change the outcome of the task whose message carried them.
"""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Iterable
from typing import Any

from greenworker.app.client import Client
from greenworker.app.context import TaskContext
from greenworker.app.signature import Signature, read_signature
from greenworker.base.introspection import signature_of
from greenworker.base.records import record
from greenworker.protocol.message import TaskMessage

logger = logging.getLogger(__name__)


@record
class FollowUp:
    """A task to send: ``args`` are prepended to the signature's own, and ``options`` override its own."""

    signature: Signature
    args: tuple[Any, ...]
    options: dict[str, Any]


def after_success(app: Client, message: TaskMessage, value: Any) -> list[FollowUp]:
    """Return the links of ``message`` and the next task of its chain, for a task that returned ``value``."""
    lineage = _lineage(message)
    follow_ups = [FollowUp(each, (value,), lineage) for each in signatures(app, message, message.callbacks, "link")]
    if message.chain:
        *later, step = message.chain
        options = {**lineage, "chain": later}
        follow_ups += [FollowUp(each, (value,), options) for each in signatures(app, message, [step], "chain")]
    return follow_ups


def after_failure(app: Client, message: TaskMessage) -> tuple[list[FollowUp], list[Signature]]:
    """Return the errbacks of ``message``: those to send, and those to call inline with ``call``."""
    errbacks = signatures(app, message, message.errbacks, "link_error")
    inline = [errback for errback in errbacks if _is_called_inline(app, errback)]
    lineage = _lineage(message)
    return [FollowUp(each, (message.id,), lineage) for each in errbacks if each not in inline], inline


def call(app: Client, errback: Signature, context: TaskContext, exc: BaseException, traceback: str | None) -> None:
    """Call ``errback`` for the failed run of ``context``. Its exceptions are only logged."""
    try:
        outcome = errback(context, exc, traceback)
        if inspect.iscoroutine(outcome):
            app.run_coroutine(outcome)
    except Exception:
        logger.exception("Task %s[%s]: its link_error %s raised", context.task, context.id, errback.task)


def signatures(app: Client, message: TaskMessage, links: Iterable[Any] | None, what: str) -> list[Signature]:
    """Parse ``links``, which may be workflows. Invalid ones are logged and skipped."""
    found: list[Signature] = []
    for link in links or ():
        try:
            found.append(read_signature(link, app))
        except Exception as exc:  # another program may have written it; raising would redeliver the task forever
            logger.error("Task %s[%s]: cannot send its %s: %s", message.task, message.id, what, exc)
    return found


def _lineage(message: TaskMessage) -> dict[str, Any]:
    return {"parent_id": message.id, "root_id": message.root_id or message.id}


def _is_called_inline(app: Client, errback: Signature) -> bool:
    task = app.tasks.find(errback.task)
    if task is None or task.bind:
        return False
    run: Any = task.run
    if not errback.immutable:
        run = functools.partial(run, *errback.args, **errback.kwargs)  # the failure's arguments follow these
    try:
        kinds = [parameter.kind for parameter in signature_of(run).parameters.values()]
    except (TypeError, ValueError):
        return False  # it does not accept its arguments: send it as a task, which fails with Python's message
    by_position = kinds.count(inspect.Parameter.POSITIONAL_ONLY) + kinds.count(inspect.Parameter.POSITIONAL_OR_KEYWORD)
    return by_position > 1 or inspect.Parameter.VAR_POSITIONAL in kinds
