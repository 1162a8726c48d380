"""Checkpoints: how far a task has come, so that its next run can continue from there.

Rules:

* A run ends at a checkpoint only after the store has confirmed it.
* A checkpoint is never ahead of the work: in a Django transaction it waits for the commit.

Like a workflow's outline, it is stored among the groups, which are written at once and expire as results do.
"""

from __future__ import annotations

import logging
import sys
from functools import partial
from typing import Any

from greenworker.app.client import Client
from greenworker.app.context import TaskContext
from greenworker.app.send import on_commit, outages
from greenworker.broker.results.groups import GroupStore
from greenworker.errors import AppError, EncodeError, ResultsAwayError, ResultsError, StateFolderError, StopTask
from greenworker.protocol.serialization import JSON, decode, encode
from greenworker.settings.secrets import mask
from greenworker.settings.urls import NO_RESULTS

logger = logging.getLogger(__name__)

MAX_CHECKPOINT_BYTES = 64 * 1024
NO_CHECKPOINT = "null"


class Checkpoints:
    """The checkpoints of one task's runs. Those of eager runs and direct calls live only in their context.

    ``used`` is whether any run in this process has read or saved one. The executor skips all other tasks.
    """

    def __init__(self, app: Client) -> None:
        self.used = False
        self._app = app

    def read(self, context: TaskContext) -> Any:
        """See ``TaskContext.checkpoint``."""
        if context.checkpoint_json is None and _is_in_worker(context):
            self.used = True
            restore = partial(self._store(context).restore_group, _key(context))
            context.checkpoint_json = outages.retry(restore, _is_outage, self._app.outage_timeout) or NO_CHECKPOINT
        return decode(context.checkpoint_json or NO_CHECKPOINT, JSON, "utf-8", (JSON,))

    def save(self, context: TaskContext, value: Any) -> None:
        """See ``Task.checkpoint``."""
        text = _encode(context, value)
        if _is_in_worker(context):
            self.used = True
            self._store(context)  # fail here rather than in a commit
        uncommitted = _open_transactions(context)
        if uncommitted:
            for connection in uncommitted:
                connection.on_commit(partial(self._on_commit, context, text, uncommitted, connection))
            return
        self._write(context, text)
        if _is_in_worker(context) and self._app.is_shutting_down():
            context.stopped_at_checkpoint = True
            raise StopTask("the worker is shutting down, and the task will continue from this checkpoint")

    def delete(self, context: TaskContext) -> None:
        """Delete the checkpoint of a run that has succeeded, or a new task with the same id would skip its work."""
        if context.checkpoint_json in {None, NO_CHECKPOINT}:
            return
        try:
            self._store(context).delete_group(_key(context))
        except (ResultsError, StateFolderError) as exc:  # the task has succeeded all the same
            logger.warning("Task %s[%s]: its checkpoint stays until it expires: %s", context.task, context.id, exc)

    def _on_commit(self, context: TaskContext, text: str, uncommitted: list[Any], connection: Any) -> None:
        uncommitted.remove(connection)
        if uncommitted:
            return
        try:
            self._write(context, text)
        except (ResultsError, StateFolderError) as exc:  # if this raised, Django would skip the other commit hooks
            logger.error("Task %s[%s]: its checkpoint was not stored on commit: %s", context.task, context.id, exc)

    def _write(self, context: TaskContext, text: str) -> None:
        if _is_in_worker(context):
            save = partial(self._store(context).save_group, _key(context), text)
            outages.retry(save, _is_outage, self._app.outage_timeout)
        context.checkpoint_json = text

    def _store(self, context: TaskContext) -> GroupStore:
        store = self._app.group_store
        if store is None:
            raise AppError(
                f"task {context.task}: checkpoints need a result store that the next worker can read, but [results] "
                f"url is {mask(self._app.settings.results.url or NO_RESULTS)}: use redis://, postgresql:// or sqlite://"
            )
        return store


def _is_in_worker(context: TaskContext) -> bool:
    return not (context.is_eager or context.called_directly)


def _is_outage(exc: Exception) -> bool:
    return isinstance(exc, ResultsAwayError)


def _key(context: TaskContext) -> str:
    """Return the name in the store. A task that replaces another inherits its id, but must not get its checkpoint."""
    assert context.message is not None
    return f"{context.id}.checkpoint.{context.message.replaced_task_nesting}"


def _encode(context: TaskContext, value: Any) -> str:
    try:
        body, _, _ = encode(value, "json")
    except EncodeError as exc:
        raise EncodeError(f"task {context.task}: its checkpoint {exc}") from None
    if len(body) > MAX_CHECKPOINT_BYTES:
        raise EncodeError(
            f"task {context.task}: expected a checkpoint of at most {MAX_CHECKPOINT_BYTES} bytes, got {len(body)}. "
            "Store a position, such as the last id, and keep the data elsewhere"
        )
    return body.decode()


def _open_transactions(context: TaskContext) -> list[Any]:
    """Return the Django connections whose commit a checkpoint must wait for."""
    db = sys.modules.get("django.db")
    if db is None or not sys.modules["django.conf"].settings.configured:
        return []
    atomic = on_commit.open_transactions()
    for each in db.connections.all(initialized_only=True):
        if each not in atomic and not each.autocommit and each.connection is not None:
            raise AppError(
                f"task {context.task}: autocommit is off for the database {each.alias!r}, so a checkpoint cannot wait "
                "for its commit: use transaction.atomic() instead"
            )
    return [each for each in atomic if not on_commit.is_in_test_case(each)]
