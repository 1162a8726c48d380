"""Notes which runs use each Session or Connection, for turns and rollbacks."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar

from greenworker.base.current import CurrentRun
from greenworker.base.named_pool import AS_IN_CELERY
from greenworker.green.aio.hub_calls import in_hub
from greenworker.green.rollback import roll_back_on_stop
from greenworker.green.task_runs import run_of_slot
from greenworker.integrations.drivers.transactions import TransactionOwner

MAX_STOPPED = 100  # runs that a Session remembers
THREAD_TIMEOUT = 15.0  # seconds for which one task's thread may keep that of another waiting


class SessionUsers:
    """The runs that have begun a transaction in one Session, or added objects to it."""

    can_wait: ClassVar[Callable[[], bool] | None] = None  # None if runs take no turns

    def __init__(self, session: Any) -> None:
        self.deferred: dict[CurrentRun, dict[str, Callable[[], object]]] = {}  # see ``turns``
        self.calls = 0  # that are in progress, in any thread
        self.stopped: list[object] = []  # the latest runs whose threads' transactions were rolled back
        self._is_async = _is_async(session)  # its rollback would have to be awaited
        self._runs: list[CurrentRun] = []  # the green ones
        timeout_error = sys.modules["sqlalchemy.exc"].TimeoutError
        self.owner = TransactionOwner(self._takes_turns, timeout_error)
        self.owner.is_global = getattr(session, "greenworker_is_global", False)
        self.owner.thread_timeout = THREAD_TIMEOUT

    def enter(self) -> None:
        """See ``TransactionOwner.enter``. Native threads may call this and ``leave`` too."""
        if self.owner.is_global:
            in_hub(self.owner.enter)
        else:
            self.owner.enter()

    def leave(self, is_in_use: bool) -> None:
        if not is_in_use:
            in_hub(partial(self.owner.leave, in_transaction=False))

    def _takes_turns(self) -> bool:
        return not self._is_async and SessionUsers.can_wait is not None and SessionUsers.can_wait()

    def add_run(self, run: CurrentRun) -> None:
        if not self._is_async and run not in self._runs:
            self._runs = [*self._running(), run]

    def belongs_to(self, run: object) -> bool:
        """True if it is the turn of ``run``, or no other run uses it: a rollback would silently drop their objects."""
        if AS_IN_CELERY.is_set and self.owner.is_global:  # it may also have the objects of runs that have ended
            return False
        is_between_calls = self.owner.is_held_by(run) and not self.calls  # then even a thread's can be rolled back
        return self.owner.belongs_to(run) or is_between_calls or self._running() == [run]

    def _running(self) -> list[CurrentRun]:
        return [run for run in self._runs if not run.ended]


def track_users(session_class: type) -> None:
    from sqlalchemy import event

    for name in "after_transaction_create", "after_attach":
        event.listen(session_class, name, _on_use)


def _is_async(session: Any) -> bool:
    if hasattr(session, "dialect"):  # a Connection
        return bool(session.dialect.is_async)
    find_proxy = getattr(sys.modules.get("sqlalchemy.ext.asyncio"), "async_session", None)
    return find_proxy is not None and find_proxy(session) is not None


def _roll_back(session: Any) -> None:
    users = session.greenworker_users
    run = run_of_slot()
    if users.owner.is_held_by(run) and not users.owner.belongs_to(run):
        users.stopped = [*users.stopped[-MAX_STOPPED:], run]
    session.rollback()


def _on_use(session: Any, _subject: object = None) -> None:
    run = run_of_slot()
    if run is not None:
        users_of(session).add_run(run)


def users_of(session: Any) -> SessionUsers:
    if not hasattr(session, "greenworker_users"):
        vars(session).setdefault("greenworker_users", SessionUsers(session))  # native threads may race
        roll_back_on_stop(session, session.greenworker_users, _roll_back)
    users: SessionUsers = session.greenworker_users
    return users
