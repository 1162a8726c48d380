"""Eager execution: ``Task.apply``, and every send under ``always_eager``, run the task without broker or worker.

As in Celery, retries run without delay, and time limits, ETA and expiry are ignored. Links are sent with
``apply_async``, so under ``always_eager`` they run here too. Hooks and task signals (task_prerun, task_success,
task_failure, task_retry, task_postrun) fire as they do in a worker.
"""

from __future__ import annotations

import copy
import socket
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from greenworker.app import hooks, links, workflow
from greenworker.app.client import Client
from greenworker.app.context import TaskContext, running
from greenworker.app.hooks import ExceptionInfo, HookCall
from greenworker.app.result import EagerResult, GroupResult, Result, stored_value
from greenworker.app.retries import deciding_exception, retry_message
from greenworker.app.signature import Signature
from greenworker.app.task import Task
from greenworker.app.workflow import CHAIN, CHORD, Node
from greenworker.broker.results.record import unstorable
from greenworker.errors import ChordError, EncodeError, Ignore, Reject, Retry
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.results import FAILURE, IGNORED, PENDING, REJECTED, RETRY, SUCCESS, ResultMeta
from greenworker.protocol.tracebacks import traceback_text
from greenworker.signals import task_failure, task_postrun, task_prerun, task_retry, task_success


def run(task: Task, message: TaskMessage, *, throw: bool) -> EagerResult:
    """Run ``task`` on ``message``, including its retries. With ``throw``, re-raise a failed task's exception."""
    checkpoint = None
    while True:
        context = _context(task, message)
        context.checkpoint_json = checkpoint
        with running(context):
            state, value = _run_once(task, context, message)
        if state != RETRY:
            break
        checkpoint = context.checkpoint_json
        message, _ = retry_message(context.original_message() or message, value, datetime.now(UTC))
    returned = None if state in {IGNORED, REJECTED} else value
    trace = _exception_info(value).traceback if state == FAILURE else None
    meta = ResultMeta.of(message, state, returned, traceback=trace, date_done=datetime.now(UTC))
    if state in {SUCCESS, FAILURE} and not context.ignore_result:
        _store(task.app, meta)
    if state == FAILURE and throw:
        raise value
    result: EagerResult = EagerResult(task.app, meta)
    result.convert_as(task.name)
    return result


def _store(app: Client, meta: ResultMeta) -> None:
    if app.eager_results is None:
        return
    try:
        app.eager_results.store(meta)
    except EncodeError as exc:  # as in a worker, the stored result says why
        app.eager_results.store(unstorable(meta, exc))


def run_workflow(app: Client, node: Node, *, throw: bool | None, encoded: bool) -> Result:
    """Run the tasks of a normalized workflow one after another. See Client.apply_workflow."""

    def run_step(step: Node, args: Sequence[Any], parent: Result | None, failure: Exception | None) -> Result:
        kind, step_id = step["subtask_type"], step["options"].get("task_id")
        if kind == CHAIN:
            first, *rest = workflow.members(step)
            result = run_step(first, args, parent, failure)
            for each in rest:
                if (failure := _failure_of(result)) is None and not result.successful():
                    break  # ignored or rejected
                result = run_step(each, () if failure else (stored_value(result),), result, failure)
        elif kind is not None:
            parts = [run_step(each, args, None, failure) for each in workflow.members(step)]
            result = GroupResult(step_id, parts, app, parent)
            if kind == CHORD:
                body, failure = step["kwargs"]["body"], failure or _fail_chord(app, step["kwargs"]["body"], parts)
                result = run_step(body, () if failure else (stored_value(result),), result, failure)
        else:
            call: Signature = Signature(step, app=app)
            if failure is not None:
                result = EagerResult(app, ResultMeta(step_id, FAILURE, failure))
            else:
                result = call.apply_async(args) if encoded else call.apply(args, throw=throw)
            result.parent = parent
        return result

    workflow.assign_ids(node)
    return run_step(node, (), None, None)


def _failure_of(result: Result) -> Exception | None:
    try:
        result.get()
    except Exception as exc:  # the caller passes it on to the remaining steps
        return exc
    return None


def _fail_chord(app: Client, body: Node, parts: Sequence[Result]) -> ChordError | None:
    """If a part has failed, call the errbacks of the chord's body and return the body's error."""
    failed = next((part for part in parts if part.failed()), None)
    if failed is None:
        return None
    error = ChordError(f"Dependency {failed.id} raised {_failure_of(failed)!r}")
    for task in workflow.last_tasks(body):
        options = task["options"]
        message = TaskMessage(options["task_id"], task["task"], task["args"], task["kwargs"])
        message.errbacks = options.get("link_error")
        _run_errbacks(app, TaskContext.of(message), message, error, "")
    return error


def _run_once(task: Task, context: TaskContext, message: TaskMessage) -> tuple[str, Any]:
    """Run the body once, with its hooks and signals. Return the state and the return value or exception."""
    task_prerun.send(task, **_signal_arguments(message), task=task)
    state, value = PENDING, None  # reported by task_postrun if a hook or Ctrl-C aborts the run
    try:
        started = time.monotonic()
        state, value = _run_body(task, context, message)
        _finish(task, context, message, state, value, runtime=time.monotonic() - started)
    finally:
        task_postrun.send(task, **_signal_arguments(message), task=task, retval=value, state=state)
    return state, value


def _run_body(task: Task, context: TaskContext, message: TaskMessage) -> tuple[str, Any]:
    try:
        _call_hooks(hooks.before(task, message))
        value = _call_body(task, context)
    except Exception as raised:
        exc = deciding_exception(task, context, raised)
        states = {Retry: RETRY, Ignore: IGNORED, Reject: REJECTED}
        return next((state for kind, state in states.items() if isinstance(exc, kind)), FAILURE), exc
    results = task.app.eager_results
    if results is not None and not context.ignore_result and (error := results.error_for(value)):
        return FAILURE, error
    return SUCCESS, value


def _call_body(task: Task, context: TaskContext) -> Any:
    body = task.__call__ if task.has_own_call else task.run
    typed = task.typed_call
    if typed is None:
        value = body(*context.args, **context.kwargs)
    else:
        args, kwargs = typed.load_arguments(context.args, context.kwargs, (context.message or context).headers)
        value = body(*args, **kwargs)
    if task.is_coroutine:
        value = task.app.run_coroutine(value)
    return value if typed is None else typed.dump_result(value)


def _finish(task: Task, context: TaskContext, message: TaskMessage, state: str, value: Any, *, runtime: float) -> None:
    """Handle a run that ended in ``state``: send its links or errbacks, call its hooks, then send the signal."""
    if state == SUCCESS:
        _send_links(task.app, message, value)
        _call_hooks(hooks.after(task, message, SUCCESS, value, None))
        task_success.send(task, result=value, runtime=runtime)
    elif state == RETRY:
        info = _exception_info(value.exc or value)
        _call_hooks(hooks.after(task, message, RETRY, value.exc, info))
        task_retry.send(task, request=context, reason=value, einfo=ExceptionInfo(value, info.traceback))
    elif state == FAILURE:
        info = _exception_info(value)
        _run_errbacks(task.app, context, message, value, info.traceback)
        _call_hooks(hooks.after(task, message, FAILURE, value, info))
        task_failure.send(
            task, **_signal_arguments(message), exception=value, traceback=value.__traceback__, einfo=info
        )


def _context(task: Task, message: TaskMessage) -> TaskContext:
    delivery_info = {"is_eager": True, "exchange": None, "routing_key": None, "priority": message.priority}
    ignore_result = task.ignore_result if message.ignore_result is None else message.ignore_result
    context = TaskContext.of(
        message, hostname=socket.gethostname(), delivery_info=delivery_info, ignore_result=ignore_result
    )
    context.is_eager = True
    context.checkpoints = task.run_checkpoints
    context.cached_original = _copied(message)
    return context


def _copied(message: TaskMessage) -> TaskMessage:
    """Copy the arguments for a retry, because the body may mutate them."""
    try:
        args, kwargs = copy.deepcopy((message.args, message.kwargs))
    except Exception:  # an eager run accepts values that no message could carry, such as an open file; share those
        return message
    return replace(message, args=args, kwargs=kwargs)


def _signal_arguments(message: TaskMessage) -> dict[str, Any]:
    """Return the signal arguments that describe the call."""
    return {"task_id": message.id, "args": message.args, "kwargs": message.kwargs}


def _send_links(app: Client, message: TaskMessage, value: Any) -> None:
    for follow_up in links.after_success(app, message, value):
        follow_up.signature.apply_async(follow_up.args, **follow_up.options)


def _run_errbacks(app: Client, context: TaskContext, message: TaskMessage, exc: BaseException, traceback: str) -> None:
    to_send, to_call = links.after_failure(app, message)
    for errback in to_call:
        links.call(app, errback, context, exc, traceback)
    for follow_up in to_send:
        follow_up.signature.apply(follow_up.args, **follow_up.options)


def _exception_info(exc: BaseException) -> ExceptionInfo:
    return ExceptionInfo(exc, traceback_text(exc, exc.__traceback__))


def _call_hooks(calls: Iterable[HookCall]) -> None:
    """Call the hooks. As in Celery, a hook's exception reaches the caller; a worker would only log it."""
    for hook in calls:
        hook.call()
