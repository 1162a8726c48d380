"""Makes green runs take turns with a Session or a Connection, as they do with a driver's connection.

Waiting only for the driver is too late. The waiting statement has joined the other run's transaction by then, so after
that run's commit, SQLAlchemy sees nothing left to commit, and the statement is lost.

Rules:

* A turn lasts beyond a commit if the run still has objects in the Session, because another run's ``close`` would
  silently detach them.
* A run that only cleans up does not wait, because nothing in the Session is its own. The call is made at the start of
  the run's next turn, if it has one.
* Where tasks switch as in Celery's pool, they take no turns, and the library gets its own methods back.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from greenworker.base.current import current_run, running_request
from greenworker.base.named_pool import AS_IN_CELERY
from greenworker.green.task_runs import at_run_end, run_of_slot
from greenworker.integrations.calls.hooks import Method, remove_wrapper
from greenworker.integrations.sqlalchemy.sessions import SessionUsers, users_of

# The methods that use a transaction, and those that end it or discard the state of a Session's objects. Queries and
# lazy loads call ``execute``.
SESSION_METHODS = (
    *("begin", "connection", "execute", "scalar", "scalars", "get", "refresh", "flush"),
    *("add", "add_all", "merge", "delete", "bulk_save_objects", "bulk_insert_mappings", "bulk_update_mappings"),
)
SESSION_ENDINGS = ("commit", "rollback", "close", "reset", "invalidate", "expire_all", "expunge_all")
CONNECTION_METHODS = ("begin", "begin_nested", "begin_twophase")
STATEMENTS = ("execute", "scalar", "exec_driver_sql")
TRANSACTION_ENDINGS = ("commit", "rollback", "close")


def take_turns_with_sessions(orm: Any) -> None:
    """Make a green run wait while another has a transaction or objects in the same Session."""
    if hasattr(orm.Session, "in_transaction"):  # since 1.4
        initialize = orm.Session.__init__
        orm.Session.__init__ = wraps(initialize)(_noting_origin(initialize))  # rollbacks need it even without turns
        _patch(orm.Session, SESSION_METHODS, partial(_in_turn, _use))
        _patch(orm.Session, SESSION_ENDINGS, partial(_in_turn, _end))
        _patch(orm.SessionTransaction, ("__exit__",), partial(_ending_turn, "session"))


def take_turns_with_connections(engine: Any) -> None:
    """Make a green run wait while another has a transaction on the same Connection."""
    if hasattr(engine.Connection, "commit"):  # since 2.0
        _patch(engine.Connection, ("__init__",), _noting_origin)
        _patch(engine.Connection, CONNECTION_METHODS, partial(_in_turn, _use))
        _patch(engine.Connection, STATEMENTS, partial(_in_turn, _execute))
        _patch(engine.Connection, TRANSACTION_ENDINGS, partial(_in_turn, _end))
        _patch(engine.RootTransaction, TRANSACTION_ENDINGS, partial(_ending_turn, "connection"))


def _patch(owner: type, names: tuple[str, ...], wrap: Callable[[Method], Method]) -> None:
    for name in names:
        if method := getattr(owner, name, None):
            wrapper = wraps(method)(wrap(method))
            setattr(owner, name, wrapper)
            AS_IN_CELERY.when_set(partial(remove_wrapper, owner, name, wrapper))


def _noting_origin(initialize: Method) -> Method:
    def call(session: Any, /, *args: Any, **kwargs: Any) -> None:
        session.greenworker_is_global = current_run() is None
        initialize(session, *args, **kwargs)

    return call


def _in_turn(perform: Method, method: Method) -> Method:
    def call(session: Any, /, *args: Any, **kwargs: Any) -> Any:
        _refuse_stopped_thread(session)
        request = running_request()
        if request is None:
            return method(session, *args, **kwargs)
        users = users_of(session)
        return perform(session, users, request.run, partial(method, session, *args, **kwargs))

    return call


def _refuse_stopped_thread(session: Any) -> None:
    """A thread outlives its task. It must not commit the rest of a transaction whose beginning was rolled back."""
    users = getattr(session, "greenworker_users", None)
    if users is not None and users.stopped and current_run() in users.stopped and run_of_slot() is None:
        raise RuntimeError(
            "this thread's task was stopped and its transaction was rolled back, so the thread can no longer use the "
            "Session or Connection that all tasks share. Give the thread one of its own"
        )


def _use(session: Any, users: SessionUsers, run: Any, call: partial[Any]) -> Any:
    users.enter()
    if run in users.deferred and users.owner.is_held_by(run):
        for clean_up in users.deferred.pop(run).values():
            clean_up()
            users.enter()  # the end of a transaction ends the turn
    users.calls += 1
    try:
        return call()
    finally:
        users.calls -= 1


def _execute(connection: Any, users: SessionUsers, run: Any, call: partial[Any]) -> Any:
    """In autocommit mode, SQLAlchemy begins a transaction that the database does not have, and that no task ends."""
    had_turn = users.owner.is_held_by(run)
    result = _use(connection, users, run, call)
    if not had_turn and users.owner.is_held_by(run):
        is_autocommit = getattr(connection.connection, "autocommit", None) is True
        users.leave(not is_autocommit)
    return result


def _end(session: Any, users: SessionUsers, run: Any, call: partial[Any]) -> Any:
    name = call.func.__name__
    # The task may have changed an object that it has from a cache. A signal's receiver commits for the other run too.
    may_have_changes = name == "commit" and run.interruptible
    if users.owner.would_wait() and not may_have_changes:
        users.deferred.setdefault(run, {})[name] = call
        at_run_end(run, partial(users.deferred.pop, run, None))
        return None
    try:
        return _use(session, users, run, call)
    finally:
        _leave(session)


def _ending_turn(attribute: str, method: Method) -> Method:
    """The transaction that ``begin`` returns ends without calling a method of its Session or Connection."""

    def call(transaction: Any, /, *args: Any) -> Any:
        session = getattr(transaction, attribute)
        try:
            return method(transaction, *args)
        finally:
            _leave(session)

    return call


def _leave(session: Any) -> None:
    users = getattr(session, "greenworker_users", None)
    if users is not None and users.owner.is_held_by(current_run()):
        has_objects = bool(getattr(session, "identity_map", None))  # that map forgets objects that nothing refers to
        users.leave(session.get_transaction() is not None or has_objects)
