"""Notes which tasks use each Session, so that it does not keep the pending objects of one that was stopped."""

from __future__ import annotations

import asyncio
from operator import methodcaller
from typing import Any

from greenworker.base.current import CurrentRun
from greenworker.green.rollback import roll_back_on_stop
from greenworker.green.task_runs import run_of_slot
from greenworker.integrations.calls.hooks import Method


class SessionUsers:
    """The runs that have begun a transaction in one Session, or added objects to it."""

    def __init__(self) -> None:
        self._runs: list[CurrentRun] = []

    def add(self, run: CurrentRun) -> None:
        if run not in self._runs:
            self._runs = [*self._running(), run]

    def belongs_to(self, run: object) -> bool:
        """False if another running task uses it too, whose objects a rollback would drop without an error."""
        return self._running() == [run]

    def _running(self) -> list[CurrentRun]:
        return [run for run in self._runs if not run.ended]


def track_users(session_class: type) -> None:
    from sqlalchemy import event

    for name in "after_transaction_create", "after_attach":
        event.listen(session_class, name, _on_use)


def invalidate(original: Method, connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    """SQLAlchemy calls this when a query is interrupted. The Connection then refuses all work until a rollback."""
    if hasattr(connection, "rollback"):  # since 2.0
        _on_use(connection)
    return original(connection, *args, **kwargs)


def _on_use(session: Any, _subject: object = None) -> None:
    run = run_of_slot()
    if run is None or asyncio._get_running_loop() is not None:  # an AsyncSession's rollback has to be awaited
        return
    if not hasattr(session, "greenworker_users"):
        session.greenworker_users = SessionUsers()
        roll_back_on_stop(session, session.greenworker_users, methodcaller("rollback"))
    session.greenworker_users.add(run)
