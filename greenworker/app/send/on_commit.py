"""Sends tasks when the caller's Django transactions commit, so that no task runs before its data exists.

Rules:

* A deferred send lives only among Django's commit hooks, so Django discards it with a transaction or a savepoint.
* Django skips the hooks after one that raises. Errors are therefore raised by one more hook, after the last send.

Django has no public way to list its hooks. ``run_on_commit`` holds a tuple (savepoint ids, hook, ...) for each.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, Sequence
from contextvars import copy_context
from typing import Any

from greenworker.app.client import Client
from greenworker.app.send.overrides import SendCall, apply_overrides
from greenworker.app.send.unique import publish_locked
from greenworker.errors import AppError
from greenworker.protocol.locks import LOCK_HEADER

logger = logging.getLogger(__name__)

TIMEOUT_AFTER_FAILURE = 1.0  # seconds; otherwise each task of a transaction would wait out the same outage

type Send = Callable[[float | None], object]  # takes a timeout in seconds, or None for the usual one


class PreparedCall:
    """A call that is validated and encoded now, and sent later."""

    def __init__(self, app: Client, call: SendCall) -> None:
        """Raise the errors of ``apply_async`` for invalid arguments and options."""
        self._app = app
        self._calls = apply_overrides(app, app.tasks.find(call.name), call)
        self._messages = [app.prepare(each.name, each.args, each.kwargs, each.options) for each in self._calls]
        self._prepared_at = time.monotonic()

    @property
    def is_unique(self) -> bool:
        """Whether sending it takes a lock."""
        return any(LOCK_HEADER in message.envelope.headers for message in self._messages)

    def send(self, timeout: float | None) -> dict[str, str]:
        """Send the call. Return the duplicates, as ``publish_locked`` reports them."""
        app = self._app
        duplicates: dict[str, str] = {}
        if app.settings.task.always_eager:
            for each in self._calls:  # not ``app.send_task``: an override has been applied already
                Client.send_task(app, each.name, each.args, each.kwargs, **each.options)
            return duplicates
        waited = time.monotonic() - self._prepared_at
        messages = [message.later(waited) for message in self._messages]
        if messages:  # an override may send nothing
            publish_locked(app, messages, duplicates, timeout or app.outage_timeout)
        return duplicates


def open_transactions() -> list[Any]:
    """Return this thread's connections that are in an atomic block which will commit. Raise AppError without Django."""
    db = sys.modules.get("django.db")
    if db is None:
        raise AppError(
            "sending a task on commit needs Django's transactions, but this process has not imported django.db; "
            "with another database library, call delay() after the commit"
        )
    connections = db.connections.all(initialized_only=True)
    # With autocommit off, ``commit_on_exit`` is false, and a commit runs no hooks.
    return [each for each in connections if each.in_atomic_block and each.commit_on_exit]


def is_in_test_case(connection: Any) -> bool:
    """Return whether the transaction belongs to Django's TestCase, which never commits."""
    return any(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)


def send_on_commit(connections: Sequence[Any], send: Send, task_name: str, task_id: str | None = None) -> None:
    """Call ``send`` once all ``connections`` have committed, or now if there are none."""
    if not connections:
        send(None)
        return
    if is_in_test_case(connections[0]):  # a single hook, since tests count those that they capture
        connections[0].on_commit(lambda: send(None))
        return
    deferred = DeferredSend(send, task_name, task_id, len(connections))
    for connection in connections:
        errors = _take_errors(connection)
        connection.on_commit(SendHook(deferred, errors))
        connection.on_commit(errors)
        savepoint_ids = connection.run_on_commit[-1][0]
        savepoint_ids.clear()  # earlier sends need this hook even if the current savepoint is rolled back


def call_on_commit(send: Callable[[], object], task_name: str) -> None:
    """Like ``send_on_commit``, for a project's own method. It sees the caller's context variables, such as a tenant."""
    context = copy_context()
    send_on_commit(open_transactions(), lambda timeout: context.run(send), task_name)


def send_early(task_id: str) -> None:
    """Send a task now if it waits for this thread's commit. A caller that polls for its result would never commit."""
    hooks = [entry[1] for connection in open_transactions() for entry in connection.run_on_commit]
    found = [hook.deferred for hook in hooks if isinstance(hook, SendHook) and hook.deferred.task_id == task_id]
    if found and len(found) == found[0].commits_left:  # otherwise one of its databases has rolled back
        found[0].send(None)


class DeferredSend:
    """A task that waits for a commit on each of ``commits_left`` databases."""

    def __init__(self, send: Send, task_name: str, task_id: str | None, commits_left: int) -> None:
        self.task_name = task_name
        self.task_id = task_id
        self.commits_left = commits_left
        self._send = send
        self._is_sent = False

    def send(self, timeout: float | None) -> None:
        """Send the task, unless that has been done."""
        if self._is_sent:
            return
        self._is_sent = True  # first, because a signal's receiver may read the result
        try:
            self._send(timeout)
        except BaseException:
            self._is_sent = False
            raise


class SendErrors(list[Exception]):
    """The errors of a transaction's sends. As a commit hook, it raises the first."""

    def __call__(self) -> None:
        if self:
            self[0].add_note(f"The transaction was committed, but sending {len(self)} of its tasks failed.")
            raise self[0]


class SendHook:
    """The commit hook of one task on one database."""

    def __init__(self, deferred: DeferredSend, errors: SendErrors) -> None:
        self.deferred = deferred
        self._errors = errors

    def __call__(self) -> None:
        self.deferred.commits_left -= 1
        if self.deferred.commits_left:
            return
        try:
            self.deferred.send(TIMEOUT_AFTER_FAILURE if self._errors else None)
        except Exception as exc:  # raised after the other tasks have been attempted
            logger.error("Sending task %s failed after its transaction was committed: %s", self.deferred.task_name, exc)
            self._errors.append(exc)


def _take_errors(connection: Any) -> SendErrors:
    """Remove the transaction's SendErrors from its hooks and return it, or return a new one."""
    entries = connection.run_on_commit
    for index in reversed(range(len(entries))):
        hook = entries[index][1]
        if isinstance(hook, SendErrors):
            del entries[index]
            return hook
    return SendErrors()
