"""Mixins that let a thousand tasks share a Celery result backend: a connection limit, concurrent waits, and retries.

A shared backend's class combines the project's backend class with a mixin from this file or, for backends that push
notifications, from ``async_backends``.

While the backend is unavailable, finished tasks wait for it in their slots, because their messages are still unacked
or, with early acks, they hold the only copy of the result. ``Outage`` coordinates their retries. The state RETRY is
dropped instead: the task's retry is on its way, and a late write could overwrite the state of that run.
"""

from __future__ import annotations

import logging
import math
import queue
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from functools import cached_property, partial
from typing import Any

from celery.backends.base import Backend
from celery.exceptions import Reject, TimeoutError

from greenworker.base.observations import report_result_wait
from greenworker.celery_compat.requests import own_request
from greenworker.protocol.results import READY_STATES, RETRY

logger = logging.getLogger(__name__)

RETRY_INTERVAL = 1.0  # seconds between attempts to reach an unavailable backend
MAX_ATTEMPT_DURATION = 30.0  # seconds; if no attempt has failed for longer, no caller is retrying
PROBE_ID = "00000000-0000-0000-0000-000000000000"  # some backends accept only UUIDs
MAX_FAILURES = 3  # if one result fails this often while others are stored, it is not an outage
MIN_POLL_INTERVAL, MAX_POLL_INTERVAL = 0.01, 0.5  # seconds between polls for a result
TABLES_TIMEOUT = 10.0  # seconds; Celery retries for half as long

OUTAGE_TIMEOUT: ContextVar[float] = ContextVar("greenworker_outage_timeout", default=300.0)
"""Seconds that a caller waits out an outage. RabbitMQ closes the channel of a message unacked for 30 minutes."""

TIMED_OUT: ContextVar[bool] = ContextVar("greenworker_timed_out", default=False)  # for the rest of the task's run
IS_REPEATABLE: ContextVar[bool] = ContextVar("is_repeatable", default=False)  # during the calls of an Outage
IS_ONLY_ATTEMPT: ContextVar[bool] = ContextVar("greenworker_only_attempt", default=False)  # see ``Outage.try_once``

type Pause = Callable[[float], object]  # returns after the given seconds, or earlier on a notification

# Exceptions that drivers raise while their server is down or needs an operator. They share no base class, but use the
# names from DB-API 2.0 (PEP 249) or conventional ones. ProgrammingError means that the table is missing.
_OUTAGE_ERRORS = frozenset(
    {
        "AskError",
        "AutoReconnect",
        "ClusterDownError",
        "ConnectionError",
        "ConnectionFailure",
        "HTTPClientError",
        "InterfaceError",
        "OperationalError",
        "OutOfMemoryError",
        "ProgrammingError",
        "ReadOnlyError",
        "TimeoutError",
        "TryAgainError",
    }
)


class Outage:
    """Blocks callers while the backend is unavailable, and lets one of them retry about once a second.

    Safe to call from any thread or green thread. The fields have no lock: a race costs at most an extra attempt or log
    line.
    """

    def __init__(self, name: str) -> None:
        """``name`` identifies the backend in the log, and must not contain a password."""
        self.fault = ""  # the cause of the current outage
        self._name = name
        self._available = threading.Event()
        self._available.set()
        self._since = self._tried_at = self._failed_at = 0.0
        self._successes = 0  # successful calls

    @property
    def failing_for(self) -> float:
        """Seconds for which callers have been retrying in vain. 0 if none does, because nothing would end it then."""
        if self._available.is_set() or time.monotonic() - self._failed_at > MAX_ATTEMPT_DURATION:
            return 0.0
        return max(0.0, self._failed_at - self._since)

    def retry(self, call: Callable[[], Any]) -> Any:
        """Return the result of ``call``, retrying while the backend is unavailable.

        After OUTAGE_TIMEOUT, raise Reject so that the task's message is requeued. Every later write in the same run
        also raises Reject, because Celery would otherwise store a failure.
        """
        if TIMED_OUT.get():
            raise Reject("Its result could not be stored", requeue=True)
        deadline, failures = time.monotonic() + OUTAGE_TIMEOUT.get(), 0
        while self._available.is_set() or self._wait(deadline):
            successes = self._successes
            try:
                value = _call_repeatable(call)
            except Exception as exc:
                failures += self._successes != successes
                if failures == MAX_FAILURES or not is_outage(exc):
                    raise
                self.begin(exc)
            else:
                self._note_success()
                return value
        TIMED_OUT.set(True)
        raise Reject(f"Its result could not be stored in {self._name}, which is unavailable", requeue=True)

    def store(self, state: str, write: Callable[[], Any]) -> Any:
        """Call ``write``, which stores ``state``, as often as that state deserves."""
        return self.try_once(write) if state == RETRY else self.retry(write)

    def try_once(self, call: Callable[[], Any]) -> Any:
        """Return the result of ``call``, or None if the backend is unavailable."""
        if not self._available.is_set():
            if time.monotonic() < max(self._tried_at, self._failed_at) + RETRY_INTERVAL:
                return None
            self._tried_at = time.monotonic()
        token = IS_ONLY_ATTEMPT.set(True)
        try:
            value = _call_repeatable(call)
        except Exception as exc:
            if not is_outage(exc):
                raise
            self.begin(exc)
            return None
        finally:
            IS_ONLY_ATTEMPT.reset(token)
        self._note_success()
        return value

    def begin(self, exc: Exception) -> None:
        """Start an outage caused by ``exc``, unless one is already in progress."""
        self._failed_at = time.monotonic()
        if self._available.is_set():
            self._available.clear()
            self._since = self._tried_at = time.monotonic()
            reason = str(exc).partition("\n")[0].rstrip(".")  # databases append hints and the SQL statement
            self.fault = f"{self._name}: {type(exc).__name__}: {reason}"
            logger.error(
                "Results cannot be stored in %s: %s: %s. Finished tasks keep their slots until it recovers, for up to "
                "%g s; then they run again, or lose their results if they were acked early",
                self._name,
                type(exc).__name__,
                reason,
                OUTAGE_TIMEOUT.get(),
            )

    def _note_success(self) -> None:
        self._successes += 1
        if self._available.is_set():
            return
        self.fault = ""
        self._available.set()
        logger.warning("Results are stored in %s again, after %.0f s", self._name, time.monotonic() - self._since)

    def _wait(self, deadline: float) -> bool:
        """Wait until this caller may retry. Return False if ``deadline`` passes first."""
        while True:
            now = time.monotonic()
            if now >= deadline:
                return False
            if now >= self._tried_at + RETRY_INTERVAL:
                self._tried_at = now
                return True
            if self._available.wait(min(RETRY_INTERVAL, deadline - now)):
                return True


def _call_repeatable(call: Callable[[], Any]) -> Any:
    token = IS_REPEATABLE.set(True)
    try:
        return call()
    finally:
        IS_REPEATABLE.reset(token)


def is_outage(exc: BaseException) -> bool:
    """Return whether ``exc`` indicates an outage rather than a rejected result."""
    return isinstance(exc, OSError) or any(kind.__name__ in _OUTAGE_ERRORS for kind in type(exc).__mro__)


class SharedBackend(Backend):  # type: ignore[misc]
    """The mixin for every backend. It precedes the project's backend class, ``kind``, in the MRO."""

    kind: Any
    first_poll_interval = MIN_POLL_INTERVAL

    def __init__(self, *, connections: int, **kwargs: Any) -> None:
        self.connections = connections
        super().__init__(**kwargs)

    @cached_property
    def outage(self) -> Outage:
        """The outage state shared by all callers that store results."""
        return Outage(self.as_uri() or "the result backend")

    def _store_result(self, task_id: str, result: Any, state: str, *args: Any, **kwargs: Any) -> Any:
        write = partial(_without_retries(super()._store_result), task_id, result, state, *args, **kwargs)
        return self.outage.store(state, write)

    def mark_as_retry(self, task_id: str, *args: Any, **kwargs: Any) -> Any:
        if self._is_overtaken(task_id):
            return None
        return super().mark_as_retry(task_id, *args, **kwargs)

    def _is_overtaken(self, task_id: str) -> bool:
        """Return whether the retry of the running task has already ended, or has been revoked."""
        request = own_request(task_id)
        read = getattr(self, "_get_task_meta_for", None)
        if request is None or read is None:
            return False
        meta = self.outage.try_once(partial(_without_retries(read), task_id))
        return meta is not None and meta["status"] in READY_STATES

    def probe(self) -> None:
        """Log an outage if the backend is unavailable right now."""
        read = getattr(self, "_get_task_meta_for", None)
        if read is None:  # the backend stores nothing, as with rpc
            return
        try:
            _without_retries(read)(PROBE_ID)
        except Exception as exc:  # backends let their drivers' exceptions through
            self.outage.begin(exc)

    def listening(self, task_id: str) -> AbstractContextManager[Pause]:
        """Subscribe to a task's notifications for the duration of the block, if the backend supports that."""
        return nullcontext(time.sleep)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float = MAX_POLL_INTERVAL,
        no_ack: bool = True,
        on_interval: Callable[[], object] | None = None,
    ) -> Any:
        """Wait for a task to finish and return its result. Raise Celery's TimeoutError on timeout.

        ``interval`` is the maximum delay between polls. ``on_interval`` is called after each poll.
        """
        deadline, seconds = math.inf if timeout is None else time.monotonic() + timeout, self.first_poll_interval
        meta = self.get_task_meta(task_id)
        if meta["status"] in READY_STATES:
            return meta
        report_result_wait()
        with self.listening(task_id) as pause:
            while (remaining := deadline - time.monotonic()) > 0:
                if on_interval is not None:
                    on_interval()
                pause(min(seconds, remaining))
                seconds = max(seconds, min(2 * seconds, interval))
                meta = self.get_task_meta(task_id)
                if meta["status"] in READY_STATES:
                    return meta
        raise TimeoutError("The operation timed out.")

    def close(self) -> None:
        """Stop the notification listener, if there is one."""

    def __reduce__(self, args: Any = (), kwargs: Any = None) -> Any:
        """Pickle as the project's class: AsyncResults include their backend, and other processes lack the mixin."""
        make, (_, *rest) = super().__reduce__(args, kwargs)
        return make, (self.kind, *rest)


def _without_retries(method: Any) -> Any:
    """Return a backend's ``method`` without the retry decorator that database backends have up to Celery 5.6.

    That decorator makes three attempts and logs a traceback for each.
    """
    wrapped = getattr(method, "__wrapped__", None)
    return method if wrapped is None else partial(wrapped, method.__self__)


class NoBackend(SharedBackend):
    """The mixin for a project without a result backend."""

    def get_task_meta(self, task_id: str, cache: bool = True) -> Any:
        raise NotImplementedError("the Celery project has no result_backend to read results from")


class SharedDatabase(SharedBackend):
    """The mixin for SQLAlchemy. Outside its prefork children, Celery would otherwise connect for each call."""

    def __init__(self, *, connections: int, **kwargs: Any) -> None:
        from sqlalchemy.pool import QueuePool

        self._preparing = threading.Lock()
        options = dict(kwargs["app"].conf.database_engine_options or {})
        if not options.keys() & {"poolclass", "pool_size", "max_overflow"}:
            options.update(poolclass=QueuePool, pool_size=connections, max_overflow=0)
        options = {"pool_pre_ping": True, **options}
        super().__init__(connections=connections, engine_options=options, **kwargs)
        self.session_manager.forked = True  # makes Celery cache the engine and its connections
        self.session_manager.get_engine(self.url, **self.engine_options)  # raises if the URL's driver is missing

    def _create_tables(self) -> None:
        """Do nothing: the database may be down at startup, so the first session creates the tables."""

    def _store_result(self, *args: Any, **kwargs: Any) -> Any:
        from sqlalchemy.exc import IntegrityError

        try:
            return super()._store_result(*args, **kwargs)
        except IntegrityError:  # another run of the task has just inserted the row
            return super()._store_result(*args, **kwargs)

    def ResultSession(self, session_manager: Any = None) -> Any:  # noqa: N802 - Celery's name
        manager = session_manager or self.session_manager
        if manager.prepared:
            return super().ResultSession(manager)
        if not self._preparing.acquire(timeout=TABLES_TIMEOUT):  # or all first callers would create them
            raise OSError(f"its tables were not created within {TABLES_TIMEOUT:g} s")
        try:
            return super().ResultSession(manager)
        finally:
            self._preparing.release()


class SharedCache(SharedBackend):
    """The mixin for memcached, whose clients only support one caller at a time."""

    @cached_property
    def client(self) -> Any:
        make = partial(self.Client, self.servers, **self.options)
        return make() if self.backend == "memory" else ClientPool(make, self.connections)


class ClientPool:
    """A pool of up to ``count`` clients that acts like a single one. Each call has exclusive use of a client."""

    def __init__(self, make: Callable[[], Any], count: int) -> None:
        self._make = make
        self._idle: queue.LifoQueue[Any] = queue.LifoQueue()
        for _ in range(count):
            self._idle.put(None)  # created on demand

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return partial(self._call, name)

    def _call(self, name: str, *args: Any, **kwargs: Any) -> Any:
        client, usable = self._idle.get(timeout=OUTAGE_TIMEOUT.get()), None
        try:
            client = client or self._make()
            value = getattr(client, name)(*args, **kwargs)
            if isinstance(client, threading.local):  # python-memcached (up to Celery 5.6) connects per thread
                client.disconnect_all()
            usable = client
            return value
        finally:
            self._idle.put(usable)  # drop the client after an error or interrupt: a stale reply may be pending
