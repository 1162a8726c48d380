"""Workflows as data: turns nested chains, groups and chords into the tasks that start them. Does no I/O.

Everything here works on plain signature dicts in Celery's format, whoever wrote them. ``normalize`` reduces any nesting
to a form that Celery's workers and ours continue in the same way:

* Arguments and options are on the single tasks. A group or chord keeps only its group's id, as ``task_id``.
* A chain's steps are tasks and chords. Only the last one may be a group.
* A chord's body is a task, a group or a chord. Each member of its header ends in exactly one task, which is counted.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from greenworker.app.send.messages import MalformedSignatureError, as_list, checked_signature, new_id, plain_links
from greenworker.protocol.lineage import PART_OF, with_ids

type Node = dict[str, Any]  # a signature as a plain dict

CHAIN, GROUP, CHORD = "chain", "group", "chord"
ACCUMULATE = "celery.accumulate"  # the built-in task that returns its argument

_FOR_LAST = frozenset({"chord", "group_id", "group_index", "replaced_task_nesting"})  # options of the last tasks
_NOT_FOR_BODY = frozenset({"countdown", "eta", "parent_id"})  # the other options of a chord also apply to its body


@dataclass(slots=True)
class Plan:
    """How to start a workflow: store the sizes of ``chords``, by group id, and then send ``calls``."""

    calls: list[Node] = field(default_factory=list)
    chords: dict[str, int] = field(default_factory=dict)


def new_node(kind: str, options: Mapping[str, Any], **parts: Any) -> Node:
    """Return the signature of a chain, group or chord."""
    return checked_signature({"task": f"celery.{kind}", "kwargs": parts, "options": options, "subtask_type": kind})


# --- reading ----------------------------------------------------------------------------------------------------------


def members(node: Mapping[str, Any]) -> list[Any]:
    """Return the steps of a chain, the members of a group, or the header of a chord."""
    kind = node["subtask_type"]
    if kind not in {CHAIN, GROUP, CHORD}:
        raise MalformedSignatureError(f"expected a task, chain, group or chord; got a {kind} ({node['task']})")
    found = node["kwargs"].get("header" if kind == CHORD else "tasks")
    if kind == CHORD and isinstance(found, Mapping):
        return members(checked_signature(found)) if found.get("subtask_type") == GROUP else [found]
    if not isinstance(found, (list, tuple)):
        raise MalformedSignatureError(f"a {kind}'s tasks: expected a list of signatures, got {found!r}")
    return list(found)


def nodes_in(signature: Any) -> Iterator[Node]:
    """Yield ``signature`` and every signature that is nested in it, except links, in the order in which they run."""
    kind = checked_signature(signature)["subtask_type"]
    yield signature
    if kind is not None:
        for each in [*members(signature), *([signature["kwargs"].get("body")] if kind == CHORD else [])]:
            yield from nodes_in(each)


def tasks_in(signature: Any) -> Iterator[Node]:
    """Yield all single tasks in ``signature``."""
    return (node for node in nodes_in(signature) if node.get("subtask_type") is None)


def first_tasks(node: Node) -> Iterator[Node]:
    """Yield the tasks that a normalized workflow starts with."""
    if node["subtask_type"] is None:
        yield node
    else:
        for each in members(node)[: 1 if node["subtask_type"] == CHAIN else None]:
            yield from first_tasks(each)


def last_tasks(signature: Any) -> Iterator[Node]:
    """Yield the tasks whose results are the result of ``signature``."""
    kind = checked_signature(signature)["subtask_type"]
    if kind is None:
        yield signature
    elif kind == CHORD:
        yield from last_tasks(signature["kwargs"].get("body"))
    else:
        for each in members(signature)[-1 if kind == CHAIN else 0 :]:
            yield from last_tasks(each)


def end_of(node: Node) -> Node:
    """Return the task or group that a workflow ends with."""
    if node["subtask_type"] == CHORD:
        return end_of(node["kwargs"]["body"])
    return end_of(steps[-1]) if node["subtask_type"] == CHAIN and (steps := members(node)) else node


# --- normalizing ------------------------------------------------------------------------------------------------------


def normalize(
    signature: Any,
    args: Sequence[Any] | None = None,
    kwargs: Mapping[str, Any] | None = None,
    options: Mapping[str, Any] | None = None,
) -> Node:
    """Return a normalized copy of ``signature``, called with these arguments. Raises MalformedSignatureError."""
    node = _chain_of(_steps(signature))
    _add_arguments(node, args, kwargs)
    _add_options(node, options or {})
    return node


def _steps(signature: Any) -> list[Node]:
    """Return normalized copies of the steps of ``signature``, which are several only for a chain or a chord."""
    given = checked_signature(signature)
    kind, options = given["subtask_type"], given["options"]
    if kind is None:
        options.update({name: plain_links(options[name]) for name in ("link", "link_error") if name in options})
        return [given]
    if kind == CHAIN:
        steps = _fold([step for each in members(given) for step in _steps_in_chain(each)])
    elif kind == GROUP:
        steps = [_group(members(given), options)]
    else:
        header = _group(members(given), options)
        if isinstance(written := given["kwargs"]["header"], Mapping) and written.get("subtask_type") == GROUP:
            _add_options(header, {k: v for k, v in checked_signature(written)["options"].items() if k not in _FOR_LAST})
        steps = _fold([header, *_steps(given["kwargs"].get("body"))])
    node = _chain_of(steps)
    _add_arguments(node, given["args"], given["kwargs"].get("kwargs"), freeze=given["immutable"])
    if kind == CHORD and end_of(node)["subtask_type"] == GROUP:
        options.pop("task_id", None)  # it names the header, and two groups must not share an id
    _add_options(node, options)
    return members(node) if node["subtask_type"] == CHAIN else [node]


def _steps_in_chain(signature: Any) -> list[Node]:
    """As in Celery, a chain skips an empty group, and treats a group of one as its member."""
    steps = _steps(signature)
    if signature.get("subtask_type") in {GROUP, CHAIN} and steps[0]["subtask_type"] == GROUP:
        found = members(steps[0])
        if not found or (len(found) == 1 and signature["subtask_type"] == GROUP):
            return _steps(found[0]) if found else []
    return steps


def _group(signatures: Iterable[Any], options: Mapping[str, Any]) -> Node:
    found: list[Node] = []
    for each in signatures:
        node = _chain_of(_steps(each))
        found += members(node) if node["subtask_type"] == GROUP else [node]
    return new_node(GROUP, {"task_id": options["task_id"]} if options.get("task_id") else {}, tasks=found)


def _chain_of(steps: list[Node]) -> Node:
    if len(steps) > 1:
        return new_node(CHAIN, {}, tasks=steps)
    return steps[0] if steps else new_node(GROUP, {}, tasks=[])


def _fold(steps: list[Node]) -> list[Node]:
    """Turn each group that has a next step into a chord."""
    folded: list[Node] = []
    for step in reversed(steps):
        folded.append(_join(step, folded.pop()) if folded and end_of(step)["subtask_type"] == GROUP else step)
    return folded[::-1]


def _join(step: Node, body: Node) -> Node:
    """Return the chord that runs ``body`` after ``step``, which ends in a group."""
    if step["subtask_type"] == CHORD:
        step["kwargs"]["body"] = _join(step["kwargs"]["body"], body)
        return step
    header = [with_one_result(each) for each in members(step)]
    if not header:
        _add_arguments(body, ([],), None, freeze=True)
        return body
    return new_node(CHORD, step["options"], header=header, body=body, kwargs={})


def with_one_result(node: Node) -> Node:
    """Return a normalized workflow that ends in one task: if it ends in a group, add one that lists its results."""
    end = end_of(node)
    if end["subtask_type"] is None:
        return node
    group_id = end["options"].get("task_id")
    options = {"task_id": str(uuid.uuid5(uuid.NAMESPACE_OID, group_id))} if group_id else {}
    queues = [each["options"].get("queue") for each in last_tasks(end)]
    options |= {"queue": queues[0]} if queues and queues[0] else {}
    collect = checked_signature({"task": ACCUMULATE, "kwargs": {"index": 0}, "options": options})
    return _chain_of(_fold([*(members(node) if node["subtask_type"] == CHAIN else [node]), collect]))


def _add_arguments(
    node: Node, args: Sequence[Any] | None, kwargs: Mapping[str, Any] | None, *, freeze: bool = False
) -> None:
    """Give arguments to the first tasks. With ``freeze``, they accept no others afterwards."""
    for task in first_tasks(node) if args or kwargs or freeze else ():
        if not task["immutable"]:
            task.update(args=(*(args or ()), *task["args"]), kwargs={**task["kwargs"], **(kwargs or {})})
            task["immutable"] = freeze


def _add_options(node: Node, options: Mapping[str, Any]) -> None:
    """Give each option of a normalized workflow to the tasks that it concerns."""
    for name, value in options.items():
        if value is None:
            continue
        if name == "task_id":
            end_of(node)["options"].setdefault(name, str(value))
        elif name == "chain":
            _add_later_steps(node, value)
        elif name in {"link", "link_error"}:
            _add_links(node, name, plain_links(value) or [])
        elif name in _FOR_LAST:
            for task in last_tasks(node):
                task["options"].setdefault(name, value)
        else:
            for task in _tasks_for(node, name):
                task["options"][name] = value


def _tasks_for(node: Node, option: str) -> Iterator[Node]:
    if node["subtask_type"] is None:
        yield node
        return
    parts = members(node)[: 1 if node["subtask_type"] == CHAIN else None]
    if node["subtask_type"] == CHORD and option not in _NOT_FOR_BODY:
        parts.append(node["kwargs"]["body"])
    for each in parts:
        yield from _tasks_for(each, option)


def _add_later_steps(node: Node, later: Any) -> None:
    """Set what follows the workflow, as in the ``chain`` option. ``_start`` moves it to the first task of a chain."""
    for task in last_tasks(node):
        task["options"]["chain"] = as_list(later)


def _add_links(node: Node, name: str, links: list[Node]) -> None:
    """A link follows the last task. An errback goes to every task, except that a chord's body stands for its header."""
    kind = node["subtask_type"]
    if kind is None:
        known = node["options"].get(name) or []
        node["options"][name] = [*known, *(link for link in links if link not in known)]
    elif kind == CHORD:
        _add_links(node["kwargs"]["body"], name, links)
    elif name == "link_error":
        for each in members(node):
            _add_links(each, name, links)
    elif kind == CHAIN:
        _add_links(members(node)[-1], name, links)
    elif found := members(node):  # Celery's rule for a group: after its first member, without the result
        _add_links(found[0], name, [{**link, "immutable": True} for link in links])


# --- starting ---------------------------------------------------------------------------------------------------------


def assign_ids(signature: Any, reply_to: str | None = None) -> None:
    """Give an id to every task and group in ``signature`` that has none, in place."""
    for node in nodes_in(signature):
        if node["subtask_type"] != CHAIN and not node["options"].get("task_id"):
            node["options"]["task_id"] = new_id()
        if node["subtask_type"] is None and reply_to is not None:
            node["options"].setdefault("reply_to", reply_to)


def mark_parts(node: Node, wholes: Sequence[str]) -> None:
    """Note in each task of a normalized workflow what it is part of (protocol/lineage). It must have its ids."""
    kind = node["subtask_type"]
    own_id = end_of(node)["options"]["task_id"]
    if kind is None:
        add_ids(node, PART_OF, [each for each in wholes if each != own_id])
        return
    if kind != GROUP:  # a group's result revokes each of its members
        wholes = [*wholes, own_id]
    for each in members(node):
        mark_parts(each, wholes)
    if kind == CHORD:
        mark_parts(node["kwargs"]["body"], wholes)


def add_ids(task: Node, header: str, ids: Sequence[str]) -> None:
    """Add ids to one of the headers of protocol/lineage."""
    if ids:
        task["options"]["headers"] = with_ids(task["options"].get("headers") or {}, header, ids)


def plan(node: Node) -> Plan:
    """Return how to start a normalized workflow, which is modified."""
    found = Plan()
    _start(node, found)
    return found


def _start(node: Node, found: Plan) -> None:
    kind = node["subtask_type"]
    if kind is None:
        found.calls.append(node)
        return
    parts = members(node)
    if kind == CHAIN:
        first, *rest = parts
        later = [task["options"].pop("chain", None) for task in last_tasks(node)]
        _add_later_steps(first, [*(next(iter(later), None) or ()), *reversed(rest)])
        _start(first, found)
        return
    group_id = node["options"].get("task_id") or new_id()
    if kind == CHORD:
        assign_ids(node["kwargs"]["body"])
        found.chords[group_id] = len(parts)
    for index, part in enumerate(parts):
        membership = {"group_id": group_id, "group_index": index}
        for task in last_tasks(part):
            if kind == CHORD:
                task["options"].update(membership, chord=node["kwargs"]["body"])
            else:  # the group may be a part of a chord that Celery has counted
                task["options"] = {**membership, **task["options"]}
        _start(part, found)
