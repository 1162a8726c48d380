"""Bulk sending: a chunk of tasks shares one round trip to the broker.

Only one chunk of messages is in memory at a time, so the calls may come from a long generator.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import itemgetter
from typing import Any

from greenworker.app.client import Client
from greenworker.app.result import AsyncResult
from greenworker.app.send import outages
from greenworker.app.send.messages import CallParts, id_of
from greenworker.app.send.overrides import SendCall, apply_overrides, is_original, is_overridden
from greenworker.app.send.unique import may_lock, publish_locked
from greenworker.app.signature import Callee, Signature
from greenworker.broker.publisher import Outgoing
from greenworker.errors import BulkError, LimitStoreError, PublishError

CHUNK = 1_000  # messages confirmed together; larger chunks are no faster and use more memory
_CONTAINERS = frozenset({dict, list, tuple})
_name_and_options = itemgetter(0, 3)  # of CallParts

type Call = Mapping[str, Any] | Sequence[Any]  # a signature, or (task, args, kwargs, options) with only task required


def send_all(app: Client, calls: Iterable[Call]) -> list[AsyncResult]:
    """Send all ``calls``, in order. See ``App.bulk``."""
    sent: list[AsyncResult] = []
    for chunk in _chunks(app, calls):
        if app.settings.task.always_eager:
            sent += [app.send_task(name, args, kwargs, **options) for name, args, kwargs, options in chunk]
        else:
            sent += _send_chunk(app, _apply_overrides(app, chunk), sent)
    return sent


def _apply_overrides(app: Client, chunk: list[CallParts]) -> list[CallParts]:
    """Return ``chunk`` after applying the project's overrides of ``apply_async`` and ``send_task``."""
    tasks = {name: app.tasks.find(name) for name in {name for name, _, _, _ in chunk}}
    if not any(is_overridden(app, task) for task in tasks.values()):
        return chunk
    calls = [each for parts in chunk for each in apply_overrides(app, tasks[parts[0]], SendCall(*parts))]
    return [(each.name, each.args, each.kwargs, each.options) for each in calls]


def _send_chunk(app: Client, chunk: Sequence[CallParts], sent: list[AsyncResult]) -> list[AsyncResult]:
    prepared: list[Outgoing] = []
    results: list[AsyncResult] = []
    duplicates: dict[str, str] = {}  # see unique.publish_locked
    try:
        # A router is project code and may send tasks itself, so it must not run while the publisher holds a connection.
        if app.router is not None or _may_lock(app, chunk):
            prepared += [app.prepare(name, args, kwargs, options) for name, args, kwargs, options in chunk]
            publish_locked(app, prepared, duplicates, app.outage_timeout)
            results += [app.result_of(outgoing, duplicates) for outgoing in prepared]
        else:
            outages.publish(app.publisher, _prepare_lazily(app, chunk, prepared, results), app.outage_timeout)
    except (PublishError, LimitStoreError) as exc:
        if len(prepared) < len(chunk):  # a call failed to encode: raise as for any invalid call
            raise
        raise _bulk_error(app, chunk, prepared, sent, exc, duplicates=duplicates) from exc
    return results


def _may_lock(app: Client, chunk: Sequence[CallParts]) -> bool:
    if any("headers" in options for _, _, _, options in chunk):  # a resent message may carry a lock header
        return True
    return any(may_lock(app.tasks.find(name), app.settings) for name in {name for name, _, _, _ in chunk})


def _prepare_lazily(
    app: Client, chunk: Sequence[CallParts], prepared: list[Outgoing], results: list[AsyncResult]
) -> Iterator[Outgoing]:
    """Yield the messages of ``chunk`` lazily, so that the broker can start on the first ones sooner.

    Each is appended to ``prepared``, and its result to ``results``.
    """
    for _, series in itertools.groupby(chunk, _name_and_options):
        for outgoing in app.prepare_series(series):
            prepared.append(outgoing)
            results.append(app.result_of(outgoing, {}))
            yield outgoing


def _bulk_error(
    app: Client,
    chunk: Sequence[CallParts],
    prepared: Sequence[Outgoing],
    sent: list[AsyncResult],
    exc: PublishError | LimitStoreError,
    *,
    duplicates: Mapping[str, str],
) -> BulkError:
    """Build the BulkError: add the published calls of ``chunk`` to ``sent``, and list the rest as unsent."""
    unpublished = None  # not known, as when the locks of unique tasks could not be taken
    if isinstance(exc, PublishError):
        unpublished = exc.unpublished
    missing = set(map(id_of, prepared if unpublished is None else unpublished))
    unsent: list[Signature] = []
    for (name, args, kwargs, options), outgoing in zip(chunk, prepared, strict=True):
        task_id = id_of(outgoing)
        if duplicates.get(task_id, task_id) in missing:  # this task, or the equal task that it duplicates
            unsent.append(Signature(name, args, kwargs, {**options, "task_id": task_id}, app=app))
        else:
            sent.append(app.result_of(outgoing, duplicates))
    named = ", ".join(f"{each.task}[{each.options['task_id']}]" for each in unsent[:3])
    more = f" and {len(unsent) - 3} more" if len(unsent) > 3 else ""
    error = BulkError(f"{len(sent)} task(s) sent, then failed to send {named}{more}: {exc}", sent, unsent)
    error.unpublished = unpublished
    return error


def _chunks(app: Client, calls: Iterable[Call]) -> Iterator[list[CallParts]]:
    iterator = iter(calls)
    while chunk := [_as_of_now(_parts(app, call)) for call in itertools.islice(iterator, CHUNK)]:
        yield chunk


def _as_of_now(parts: CallParts) -> CallParts:
    """Return a copy, because a generator may change its lists and dicts before this call is encoded."""
    name, args, kwargs, options = parts
    if not (args or kwargs or options):
        return name, (), {}, {}
    try:
        return name, _copy_containers(args), _copy_containers(kwargs), _copy_containers(options)
    except RecursionError:  # encoding it has a better error
        return parts


def _copy_containers(value: Any) -> Any:
    """Unlike ``deepcopy``, leave other objects alone: copying those is slow, and runs the project's code."""
    kind = type(value)
    if kind is dict:
        return {key: _copy_containers(each) for key, each in value.items()}
    if kind is not list and kind is not tuple:
        return value
    if _CONTAINERS.isdisjoint(map(type, value)):
        return kind(value)
    return kind([_copy_containers(each) for each in value])


def _parts(app: Client, call: Call) -> CallParts:
    if isinstance(call, (tuple, list)) and 1 <= len(call) <= 4:
        parts: list[Any] = [*call, None, None, None]
        task, args, kwargs, options = parts[:4]
        name = _name(task)
        if not isinstance(task, str):  # as with ``send_task``, a name may stand for a task of another program
            _check_arguments(app, name, args, kwargs)
        return name, args, kwargs, options or {}
    if isinstance(call, Mapping):  # last, because this check takes longest
        signature = call if isinstance(call, Signature) else Signature(call)
        if signature.subtask_type is not None:
            raise TypeError(f"bulk: expected single tasks, got a {signature.subtask_type}; send it with apply_async")
        _check_arguments(app, signature.task, signature.args, signature.kwargs)
        return signature.task, signature.args, signature.kwargs, signature.options
    raise TypeError(f"bulk: expected a signature or (task, args, kwargs, options), got {call!r}")


def _check_arguments(app: Client, name: str, args: Sequence[Any] | None, kwargs: Mapping[str, Any] | None) -> None:
    task = app.tasks.find(name)
    if task is None:
        return
    if not isinstance(args, (tuple, list)) and args is not None:
        return  # building the message has a better error for that
    try:
        task.check_arguments(args, kwargs)
    except TypeError:
        if is_original(task, "apply_async"):  # an override may add the missing ones, and they are checked after it
            raise


def _name(task: str | Callee) -> str:
    if isinstance(task, str):
        return task
    try:
        return task.name
    except AttributeError:
        raise TypeError(f"bulk: expected a task or its name, got {task!r}") from None
