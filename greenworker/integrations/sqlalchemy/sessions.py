"""Notes which runs use each Session, to roll back for one that is stopped, and for the watch for shared state."""

from __future__ import annotations

import sys
from collections.abc import Callable
from operator import methodcaller
from typing import Any, ClassVar

from greenworker.base.current import CurrentRun
from greenworker.execution.request import Request, running_request
from greenworker.green.rollback import roll_back_on_stop
from greenworker.green.task_runs import run_of_slot


class SessionUsers:
    """The runs that have begun a transaction in one Session, or added objects to it."""

    on_reuse: ClassVar[Callable[[Any, str], object] | None] = None  # gets the Session, once for each task name

    def __init__(self, first_task_id: str) -> None:
        self._first_task_id = first_task_id
        self._later_names: set[str] = set()
        self._runs: list[CurrentRun] = []  # the green ones

    def add(self, session: Any, request: Request) -> None:
        run = run_of_slot()
        # An AsyncSession's rollback would have to be awaited.
        if run is not None and run not in self._runs and sys.modules["asyncio"]._get_running_loop() is None:
            self._runs = [*self._running(), run]
        if request.id != self._first_task_id and request.name not in self._later_names:
            self._later_names.add(request.name)
            if SessionUsers.on_reuse is not None:
                SessionUsers.on_reuse(session, request.name)

    def belongs_to(self, run: object) -> bool:
        """False if another running task uses it too, whose objects a rollback would drop without an error."""
        return self._running() == [run]

    def _running(self) -> list[CurrentRun]:
        return [run for run in self._runs if not run.ended]


def track_users(session_class: type) -> None:
    from sqlalchemy import event

    for name in "after_transaction_create", "after_attach":
        event.listen(session_class, name, _on_use)


def invalidate(original: Callable[..., Any], connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    """SQLAlchemy calls this when a query is interrupted. The Connection then refuses all work until a rollback."""
    if hasattr(connection, "rollback"):  # since 2.0
        _on_use(connection)
    return original(connection, *args, **kwargs)


def _on_use(session: Any, _subject: object = None) -> None:
    request = running_request()
    if request is None:
        return
    if not hasattr(session, "greenworker_users"):
        session.greenworker_users = SessionUsers(request.id)
        roll_back_on_stop(session, session.greenworker_users, methodcaller("rollback"))
    session.greenworker_users.add(session, request)
