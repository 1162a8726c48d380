"""Notes which runs use each Session, to roll back for one that is stopped, and for the watch for shared state.

In place of prefork, runs also take turns with a Session, as they do with a connection. Waiting only for its connection
is too late: the other run's commit returns that to the pool, and the waiting statement is lost. A turn lasts beyond
a commit if the run still has objects in the Session, because another run's ``close`` would silently detach them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from operator import methodcaller
from typing import Any, ClassVar

from greenworker.base.current import CurrentRun
from greenworker.execution.request import Request, running_request
from greenworker.green.rollback import roll_back_on_stop
from greenworker.green.task_runs import run_of_slot
from greenworker.integrations.drivers.transactions import TransactionOwner

# The methods of a Session that use its transaction, and those that end it or discard its objects' state. Queries and
# lazy loads call ``execute``.
USING_METHODS = (
    *("begin", "connection", "execute", "scalar", "scalars", "get", "refresh", "flush"),
    *("add", "add_all", "merge", "delete", "bulk_save_objects", "bulk_insert_mappings", "bulk_update_mappings"),
)
ENDING_METHODS = ("commit", "rollback", "close", "reset", "invalidate", "expire_all", "expunge_all")


class SessionUsers:
    """The runs that have begun a transaction in one Session, or added objects to it."""

    on_reuse: ClassVar[Callable[[Any, str], object] | None] = None  # gets the Session, once for each task name

    def __init__(self, first_task_id: str) -> None:
        self._first_task_id = first_task_id
        self._later_names: set[str] = set()
        self._runs: list[CurrentRun] = []  # the green ones
        timeout_error = sys.modules["sqlalchemy.exc"].TimeoutError
        self.owner = TransactionOwner(lambda: _synchronous_run() is not None, timeout_error)

    def add(self, session: Any, request: Request) -> None:
        run = _synchronous_run()
        if run is not None and run not in self._runs:
            self._runs = [*self._running(), run]
        self.check_reuse(session, request)

    def check_reuse(self, session: Any, request: Request) -> None:
        if request.id != self._first_task_id and request.name not in self._later_names:
            self._later_names.add(request.name)
            if SessionUsers.on_reuse is not None:
                SessionUsers.on_reuse(session, request.name)

    def belongs_to(self, run: object) -> bool:
        """True if it is the turn of ``run``, or no other run uses it: a rollback would silently drop their objects."""
        return self.owner.belongs_to(run) or self._running() == [run]

    def _running(self) -> list[CurrentRun]:
        return [run for run in self._runs if not run.ended]


def track_users(session_class: type) -> None:
    from sqlalchemy import event

    for name in "after_transaction_create", "after_attach":
        event.listen(session_class, name, _on_use)


def take_turns(orm: Any) -> None:
    """Make a green run wait while another has a transaction or objects in the same Session."""
    session_class = orm.Session
    if hasattr(session_class, "in_transaction"):  # since 1.4
        for name in USING_METHODS + ENDING_METHODS:
            if method := getattr(session_class, name, None):
                setattr(session_class, name, _in_turn(method, ends_turn=name in ENDING_METHODS))
        orm.SessionTransaction.__exit__ = _ending_turn(orm.SessionTransaction.__exit__)


def _in_turn(method: Callable[..., Any], *, ends_turn: bool) -> Callable[..., Any]:
    @wraps(method)
    def call(session: Any, /, *args: Any, **kwargs: Any) -> Any:
        request = running_request()
        if request is None:
            return method(session, *args, **kwargs)
        users = _users_of(session, request)
        if not ends_turn:
            users.check_reuse(session, request)  # before the wait, so that later runs can go to children meanwhile
        users.owner.enter()
        try:
            return method(session, *args, **kwargs)
        finally:
            if ends_turn:
                users.owner.leave(_is_in_use(session))

    return call


def _ending_turn(exit_block: Callable[..., Any]) -> Callable[..., Any]:
    """``with session.begin()`` ends its transaction without calling a method of the Session."""

    @wraps(exit_block)
    def call(transaction: Any, /, *exc_info: Any) -> Any:
        session = transaction.session
        try:
            return exit_block(transaction, *exc_info)
        finally:
            users = getattr(session, "greenworker_users", None)
            if users is not None and users.owner.belongs_to(run_of_slot()):
                users.owner.leave(_is_in_use(session))

    return call


def _is_in_use(session: Any) -> bool:
    return bool(session.in_transaction() or session.identity_map)  # that map forgets objects that nothing refers to


def _synchronous_run() -> CurrentRun | None:
    """Return the green run, unless it is in an event loop: an AsyncSession's rollback would have to be awaited."""
    run = run_of_slot()
    return run if run is not None and sys.modules["asyncio"]._get_running_loop() is None else None


def invalidate(original: Callable[..., Any], connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    """SQLAlchemy calls this when a query is interrupted. The Connection then refuses all work until a rollback."""
    if hasattr(connection, "rollback"):  # since 2.0
        _on_use(connection)
    return original(connection, *args, **kwargs)


def _on_use(session: Any, _subject: object = None) -> None:
    request = running_request()
    if request is not None:
        _users_of(session, request).add(session, request)


def _users_of(session: Any, request: Request) -> SessionUsers:
    if not hasattr(session, "greenworker_users"):
        session.greenworker_users = SessionUsers(request.id)
        roll_back_on_stop(session, session.greenworker_users, methodcaller("rollback"))
    users: SessionUsers = session.greenworker_users
    return users
