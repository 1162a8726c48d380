"""Middleware that releases Django's connections, scoped sessions and ``[worker] release`` after every task.

Database libraries keep one connection per thread, and each green thread counts as a thread. A thousand slots would soon
hold a thousand connections, most of them idle.

Rules:

* Releases run in the task's slot, after all user code (body, hooks, signals, errbacks), whatever the outcome. They do
  not wait for the outcome to reach the result store and the broker.
* An exception in a release is logged and otherwise ignored. If the pool can interrupt jobs, a release that hangs is
  interrupted after RELEASE_TIMEOUT, and its slot is not reused. Django's has no limit, as in Celery, because a cache
  backend may still have to write what it has buffered.
* Resources that belong to an asyncio task are released inside it, after the coroutine of the task or hook has finished.
  There the release can be awaited, and ``asyncio.current_task`` is still the same.
"""

from __future__ import annotations

import importlib
import inspect
import logging
import operator
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

from greenworker.base.clock import Timer
from greenworker.errors import SettingsError
from greenworker.execution.interruption import OvertimeError, TimedCalls, discard_pending_throws
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.request import Request
from greenworker.integrations.django.caches import on_cache_created
from greenworker.integrations.django.release import (
    DjangoUse,
    call_before_send,
    close_broken_connections,
    close_django_connections,
    uses_django,
)
from greenworker.pool.base import Run
from greenworker.settings.model import Settings

logger = logging.getLogger(__name__)

DJANGO = "django"  # in ``[worker] release``
RELEASE_TIMEOUT = 10.0  # seconds; a database that has not answered by then is gone

type Release = Callable[[], object]


class AsyncRelease:
    """A release that must be awaited. ``around`` returns a context manager for the coroutine to run in.

    Calling the object runs ``in_slot``, which by default does nothing.
    """

    def __init__(self, around: Callable[[], AbstractAsyncContextManager[None]], in_slot: Release = int) -> None:
        self.around = around
        self._in_slot = in_slot

    def __call__(self) -> object:
        return self._in_slot()


class DjangoRelease(AsyncRelease):
    """Closes the current thread's database connections and caches, as Celery does after each task.

    ``django.db.close_old_connections`` is not enough: it keeps connections for CONN_MAX_AGE seconds, one per slot. In a
    worker, the pool decides whether the session of a closed connection is reused (``connections``).
    """

    def __init__(self, *, keep_connections: bool = False) -> None:
        """With ``keep_connections``, it closes only those that the next task could not use."""
        from greenworker.integrations.django.connections import session_reused  # lazy: only Django projects need it

        tuple(importlib.import_module("django.db").connections)  # fail at startup if Django's settings are missing
        super().__init__(self._in_own_thread, close_broken_connections if keep_connections else self._close)
        self.use = DjangoUse()
        self.use.note()  # this thread has imported the project, and may run its tasks
        call_before_send(importlib.import_module("django.db.backends.signals").connection_created, self.use.note)
        call_before_send(session_reused(), self.use.note)
        on_cache_created(self.use.note)

    def _close(self) -> None:
        close_django_connections()
        self.use.threads.pop(threading.get_ident(), None)

    @asynccontextmanager
    async def _in_own_thread(self) -> AsyncIterator[None]:
        """Give the task its own ``sync_to_async`` thread. Otherwise all tasks share one, and its connection."""
        from asgiref.sync import SyncToAsync, ThreadSensitiveContext, sync_to_async

        async with ThreadSensitiveContext() as context:
            yield
            if context in SyncToAsync.context_to_thread_executor:  # it was used
                await sync_to_async(close_django_connections)()


class Releases(Middleware):
    """Runs all releases, in order."""

    def __init__(self, named: Sequence[tuple[str, Release]], timer: Timer, *, limits: bool) -> None:
        """``limits`` says whether the pool can interrupt a running job."""
        self._named = named
        self._around = [(name, release.around) for name, release in named if isinstance(release, AsyncRelease)]
        self._calls = TimedCalls(timer, RELEASE_TIMEOUT, limits=limits)
        self._untimed_calls = TimedCalls(timer, None, limits=limits)
        self._django_use = named[0][1].use if len(named) == 1 and isinstance(named[0][1], DjangoRelease) else None
        self._checkouts: Any = None
        if "sqlalchemy.orm" in sys.modules:  # if only a task imports it, the garbage collector finds its sessions
            from greenworker.integrations.sqlalchemy.checkouts import Checkouts

            self._checkouts = Checkouts

    @property
    def enabled(self) -> bool:
        return bool(self._named) or self._checkouts is not None

    @property
    def for_coroutines(
        self,
    ) -> Callable[[Coroutine[Any, Any, Any], Callable[[], object]], Coroutine[Any, Any, Any]] | None:
        """``run_and_release``, or None if nothing has to be awaited."""
        return self.run_and_release if self._around else None

    async def run_and_release(self, body: Coroutine[Any, Any, Any], on_end: Callable[[], object]) -> Any:
        """Await the coroutine of a task or hook, call ``on_end``, and release what it used."""
        import asyncio  # already imported by the event loop

        entered = []
        for name, around in self._around:
            manager = around()
            await manager.__aenter__()
            entered.append((name, manager))
        try:
            return await body
        finally:
            on_end()
            for name, manager in reversed(entered):
                try:
                    async with asyncio.timeout(RELEASE_TIMEOUT):
                        await manager.__aexit__(None, None, None)
                except BaseException:  # nothing may change the task's outcome
                    logger.exception("[worker] release %s failed", name)

    def on_release(self, request: Request) -> None:
        run = request.run
        if not request.started_at or run is None:  # it never started, so this is not its slot
            return
        if self._named and (self._django_use is None or threading.get_ident() in self._django_use.threads):
            self._release(request, run, self._named)
        if self._checkouts is not None and self._checkouts.holds_connection(run):  # last: the project's own may commit
            self._release(request, run, [("scoped_session", self._checkouts.remove_scoped_sessions)])

    def _release(self, request: Request, run: Run, named: Sequence[tuple[str, Release]]) -> None:
        discard_pending_throws()  # a time limit may have fired just as the body finished
        for name, release in named:
            calls = self._untimed_calls if name == DJANGO else self._calls
            try:
                calls.call(release, run)
            except OvertimeError as exc:
                logger.error("Task %s: [worker] release %s was interrupted: %s", request, name, exc)
            except BaseException:  # not even SystemExit or a shutdown may change the task's outcome
                logger.exception("Task %s: [worker] release %s failed", request, name)


def worker_releases(settings: Settings, timer: Timer, *, limits: bool, keep_connections: bool = False) -> Releases:
    """Return the middleware for ``[worker] release``, and for Django if the project uses it: see DjangoRelease."""
    named = find_releases(settings.worker.release)
    if DJANGO not in settings.worker.release and uses_django():
        # Last, since the others may use its connections
        named.append((DJANGO, DjangoRelease(keep_connections=keep_connections)))
    return Releases(named, timer, limits=limits)


def find_releases(names: Sequence[str]) -> list[tuple[str, Release]]:
    """Resolve each name to its function. Raise a SettingsError that lists every invalid name."""
    found: list[tuple[str, Release]] = []
    problems: list[str] = []
    for name in names:
        try:
            found.append((name, _find(name)))
        except Exception as exc:  # a project's module may raise anything when it is imported
            problems.append(f"[worker] release: {name}: {type(exc).__name__}: {exc}")
    if problems:
        raise SettingsError(problems)
    return found


def _find(name: str) -> Release:
    if name == DJANGO:
        return DjangoRelease()
    kind, _, rest = name.partition(":")
    if kind == "sqlalchemy":
        if not rest:
            raise ValueError("expected the scoped_session to release, as in sqlalchemy:package.module:Session")
        return _sqlalchemy(_attribute(rest))
    release = _attribute(name)
    if not callable(release):
        raise TypeError(f"expected a callable, got {release!r}")
    return AsyncRelease(_afterwards(release)) if inspect.iscoroutinefunction(release) else release


def _afterwards(release: Callable[[], Awaitable[object]]) -> Callable[[], AbstractAsyncContextManager[None]]:
    @asynccontextmanager
    async def around() -> AsyncIterator[None]:
        yield
        await release()

    return around


def _attribute(name: str) -> Any:
    module, _, attribute = name.partition(":")
    return operator.attrgetter(attribute)(importlib.import_module(module))


def _sqlalchemy(session: Any) -> Release:
    """Return ``scoped_session.remove``, which rolls back and returns the connection to the engine's pool.

    Sessions and connections that the task creates itself are not affected, and it should close them (``with Session()
    as s:``). An async_scoped_session is removed when the coroutine finishes.
    """
    if not callable(getattr(session, "remove", None)):
        raise TypeError(f"expected a sqlalchemy.orm.scoped_session, got {session!r}")
    remove = session.remove
    return AsyncRelease(_afterwards(remove)) if inspect.iscoroutinefunction(remove) else remove
