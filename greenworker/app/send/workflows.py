"""Sends chains, groups and chords (see app/workflow.py).

All first messages are built before any is published. They carry the later steps, so a mistake anywhere in a workflow
is raised while nothing has been sent. The size of a chord is stored before its first part is published.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, cast

from greenworker.app import workflow
from greenworker.app.client import Client
from greenworker.app.context import worker_context
from greenworker.app.options import SendOptions
from greenworker.app.outlines import OUTLINE_SUFFIX, outline_of
from greenworker.app.result import AsyncResult, GroupResult, Result
from greenworker.app.send import outages
from greenworker.app.send.messages import send_options
from greenworker.app.send.overrides import SendCall, apply_overrides
from greenworker.app.send.unique import publish_locked
from greenworker.app.send.unjoined import hold_until_commit
from greenworker.app.typed.calls import dump_call
from greenworker.app.workflow import CHAIN, CHORD, GROUP, Node
from greenworker.broker.publisher import Outgoing
from greenworker.broker.transactions import CALLER
from greenworker.errors import AppError, EncodeError, ResultsAwayError, ResultsError, StateFolderError
from greenworker.protocol.lineage import ANCESTORS, handed_down
from greenworker.settings.secrets import mask
from greenworker.settings.urls import NO_RESULTS, is_rpc

logger = logging.getLogger(__name__)


def send(app: Client, node: Node, wholes: Sequence[str] = ()) -> Result:
    """Send a normalized workflow and return its result, once the broker has confirmed its first tasks.

    A replacement is part of the same ``wholes`` as the task that it replaces.
    """
    _check(app, node)
    workflow.assign_ids(node, app.reply_address())
    workflow.mark_parts(node, wholes)
    _mark_ancestors(node)
    plan = workflow.plan(node)
    try:
        prepared = [each for call in plan.calls for each in _prepare(app, call)]
    except EncodeError:  # a message carries later steps too, so find the task that is at fault
        serializer = _options(app, plan.calls[0]).get("serializer")
        for task in workflow.tasks_in(node):
            args, kwargs, _ = dump_call(app.tasks, task["task"], task["args"], task["kwargs"], partial=True)
            try:
                app.outgoing(app.message(task["task"], args, kwargs, {}), serializer=serializer)
            except EncodeError as exc:
                raise EncodeError(f"nothing of the workflow was sent: its task {task['task']} {exc}") from None
        raise
    _store_sizes(app, plan)
    duplicates: dict[str, str] = {}
    if any("chain" in call["options"] or "chord" in call["options"] for call in plan.calls):
        outages.publish(app.publisher, prepared, app.outage_timeout)  # to skip a duplicate would stop the workflow
    elif prepared:
        publish_locked(app, prepared, duplicates, app.outage_timeout)
    for call in plan.calls if duplicates else ():
        call["options"]["task_id"] = duplicates.get(call["options"]["task_id"], call["options"]["task_id"])
    result = result_of(app, node)
    if node["subtask_type"] is not None:
        _store_outline(app, result.id, node)
    return result


def _mark_ancestors(node: Node) -> None:
    """Later steps need these too: a worker has only their signatures when it ends a chord without them."""
    context = worker_context()
    if context is None or context.message is None or node["subtask_type"] is None:
        return
    ancestors = handed_down(context.message)
    for task in workflow.tasks_in(node):
        workflow.add_ids(task, ANCESTORS, ancestors)


def send_eagerly(app: Client, node: Node) -> Result:
    """Run a normalized workflow in this process, as ``always_eager`` asks: now, or when the caller commits."""
    run = partial(app.apply_workflow, node, throw=None, encoded=True)
    caller = CALLER.get()
    if caller is None:
        return run()
    workflow.assign_ids(node)
    hold_until_commit(caller.connection, run)
    return result_of(app, node)


def _prepare(app: Client, call: Node) -> list[Outgoing]:
    """Build the messages of a call through ``apply_async``, which checks the arguments and may be overridden."""
    given = SendCall(call["task"], call["args"], call["kwargs"], call["options"])
    calls = apply_overrides(app, app.tasks.find(given.name), given)
    return [app.prepare(each.name, each.args, each.kwargs, each.options) for each in calls]


def messages(
    app: Client, signature: Mapping[str, Any], args: Sequence[Any], options: Mapping[str, Any]
) -> list[Outgoing]:
    """Return the messages that start ``signature``, for the caller to publish. May block to store a chord's size.

    Another program may have written the signature, so options that only Celery knows are ignored.
    """
    plan, prepared = workflow.plan(workflow.normalize(signature, args, None, options)), []
    for call in plan.calls:
        known = {name: value for name, value in call["options"].items() if name in SendOptions.__annotations__}
        if len(known) < len(call["options"]):
            logger.debug("Ignoring unsupported options of %s: %s", call["task"], {*call["options"]} - {*known})
        prepared += app.prepare_all(call["task"], call["args"], call["kwargs"], known)
    _store_sizes(app, plan)
    return prepared


def _check(app: Client, node: Node) -> None:
    """Raise an error for what would stop a normalized workflow after its first tasks."""
    for each in workflow.nodes_in(node):
        if each["subtask_type"] is None and not each["options"].keys() <= {"task_id", "reply_to"}:
            app.message(each["task"], each["args"], each["kwargs"], _options(app, each), reply_to="-")
        elif each["subtask_type"] == CHORD:
            _check_store(app)
            for part in workflow.members(each):
                if _options(app, task := next(workflow.last_tasks(part))).get("ignore_result"):
                    raise AppError(
                        f"a chord needs the results of its parts, but {task['task']} has ignore_result: turn that off "
                        "for the task, or for this call with .set(ignore_result=False)"
                    )


def _options(app: Client, task: Node) -> SendOptions:
    return send_options(task["task"], app.tasks.find(task["task"]), cast(SendOptions, task["options"]))


def _check_store(app: Client) -> None:
    url = app.settings.results.url or NO_RESULTS
    if url == NO_RESULTS or is_rpc(url):
        reason = "stores no results" if url == NO_RESULTS else "sends each result to the caller only"
        raise AppError(
            f"a chord (also a group followed by a task) needs a result store in which workers count its parts, but "
            f"[results] url = {mask(url)} {reason}: use redis://, postgresql:// or sqlite://"
        )


def _store_sizes(app: Client, plan: workflow.Plan) -> None:
    for group_id, size in plan.chords.items():
        _check_store(app)
        groups = app.results.groups
        assert groups is not None
        store = partial(groups.set_chord_size, group_id, size)
        outages.retry(store, lambda exc: isinstance(exc, ResultsAwayError), app.outage_timeout)


def result_of(app: Client, node: Node, parent: Result | None = None) -> Result:
    """Return the result of a normalized workflow that has its ids. ``parent`` is the result of the step before it."""
    kind, result_id = node["subtask_type"], node["options"].get("task_id")
    if kind is None:
        result: AsyncResult = AsyncResult(result_id, app, ignored=bool(_options(app, node).get("ignore_result")))
        result.parent = parent
        result.convert_as(node["task"])
        return result
    if kind == CHAIN:
        for step in workflow.members(node):
            parent = result_of(app, step, parent)
        assert parent is not None
        return parent
    group = GroupResult(result_id, [result_of(app, each) for each in workflow.members(node)], app, parent)
    return group if kind == GROUP else result_of(app, node["kwargs"]["body"], group)


def _store_outline(app: Client, result_id: str, node: Node) -> None:
    try:
        if not is_rpc(app.settings.results.url) and (groups := app.results.groups) is not None:
            groups.save_group(result_id + OUTLINE_SUFFIX, [outline_of(node)])
    except (ResultsError, StateFolderError) as exc:  # the workflow has been sent, and runs without it
        logger.info("Workflow %s was sent, but its progress will not be known: %s", result_id, exc)
