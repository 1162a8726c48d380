"""What a Celery project's result backend needs to be shared by a thousand tasks: a limit for its connections, a way to
wait for results that several can use at once, and patience.

The class of a shared backend is the project's own, below one from this file or, if it tells of news, from
``listening_backends``.

While the backend is away, finished tasks wait for it in their slots, as their messages are not acked or, if they were
acked early, have the only copy of the result. ``Outage`` tells them when to go on.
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

from greenworker.protocol.results import READY_STATES

logger = logging.getLogger(__name__)

RETRY_INTERVAL = 1.0  # seconds between two tries to reach a backend that is away
MOST_FAULTS = 3  # failures of one result while others are stored: then it is not the backend that is away
FIRST_PAUSE, LONGEST_PAUSE = 0.01, 0.5  # seconds between two looks for a result
TABLES_TIMEOUT = 10.0  # seconds; Celery tries for half as long

PATIENCE: ContextVar[float] = ContextVar("patience", default=300.0)
"""How many seconds a caller waits for a backend that is away. RabbitMQ closes on who keeps a message for 30 minutes."""

_GIVEN_UP: ContextVar[bool] = ContextVar("given_up", default=False)  # for the rest of this run of a task

Pause = Callable[[float], object]  # returns after so many seconds, or sooner if there is news

# What drivers raise when their server is away, or as long as its operator has not mended it. They have no base class in
# common, but the names of DB-API 2.0 (PEP 249) and of their own habit. ProgrammingError: the table is missing.
_AWAY = frozenset(
    {
        "AutoReconnect",
        "ConnectionError",
        "ConnectionFailure",
        "HTTPClientError",
        "InterfaceError",
        "OperationalError",
        "OutOfMemoryError",
        "ProgrammingError",
        "ReadOnlyError",
        "TimeoutError",
    }
)


class Outage:
    """Has callers wait while the backend is away; about once a second one of them tries again.

    Any thread or green thread may call. They write the fields without a lock: the worst that comes of it is one more
    try, or one more line in the log.
    """

    def __init__(self, place: str) -> None:
        """``place``: the backend's name in the log, without its password."""
        self._place = place
        self._back = threading.Event()
        self._back.set()
        self._since = self._tried_at = 0.0
        self._served = 0  # calls that went well

    def sit_out(self, call: Callable[[], Any]) -> Any:
        """Return what ``call`` returns, which is called again while the backend is away.

        When the caller's PATIENCE is over, raises Reject, so that the task's message goes back to its queue. From then
        on it does so for whatever else this run of the task wants to store: Celery would store that it has failed.
        """
        if _GIVEN_UP.get():
            raise Reject("Its result could not be stored", requeue=True)
        deadline, faults = time.monotonic() + PATIENCE.get(), 0
        while self._back.is_set() or self._wait(deadline):
            served = self._served
            try:
                value = call()
            except Exception as exc:
                faults += self._served != served
                if faults == MOST_FAULTS or not is_away(exc):
                    raise
                self.begin(exc)
            else:
                self._served += 1
                if not self._back.is_set():
                    self._end()
                return value
        _GIVEN_UP.set(True)
        raise Reject(f"Its result could not be stored in {self._place}, which is away", requeue=True)

    def begin(self, exc: Exception) -> None:
        """The backend has answered with ``exc``, or not at all."""
        if self._back.is_set():
            self._back.clear()
            self._since = self._tried_at = time.monotonic()
            reason = str(exc).partition("\n")[0].rstrip(".")  # databases add advice, and the statement
            logger.error(
                "Results cannot be stored in %s: %s: %s. Tasks that have ended keep their slots until it is back, for "
                "%g s at most; then they run again, or lose their results if they were acked when they started",
                *(self._place, type(exc).__name__, reason, PATIENCE.get()),
            )

    def _end(self) -> None:
        self._back.set()
        logger.warning("Results are stored in %s again, after %.0f s", self._place, time.monotonic() - self._since)

    def _wait(self, deadline: float) -> bool:
        """Wait until it is time to try; False if ``deadline`` comes first."""
        while True:
            now = time.monotonic()
            if now >= deadline:
                return False
            if now >= self._tried_at + RETRY_INTERVAL:
                self._tried_at = now
                return True
            if self._back.wait(min(RETRY_INTERVAL, deadline - now)):
                return True


def is_away(exc: BaseException) -> bool:
    """Whether ``exc`` says that the backend is away, and not that it refuses a result."""
    return isinstance(exc, OSError) or any(kind.__name__ in _AWAY for kind in type(exc).__mro__)


class SharedBackend(Backend):  # type: ignore[misc]
    """What every backend needs. Stands before the project's own class, which is ``kind``."""

    kind: Any
    first_pause = FIRST_PAUSE

    def __init__(self, *, connections: int, **kwargs: Any) -> None:
        self.connections = connections
        super().__init__(**kwargs)

    @cached_property
    def outage(self) -> Outage:
        """Those who store results meet here."""
        return Outage(self.as_uri())

    def _store_result(self, *args: Any, **kwargs: Any) -> Any:
        return self.outage.sit_out(partial(_once(super()._store_result), *args, **kwargs))

    def look(self) -> None:
        """Have the log say so if the backend is away now."""
        read = getattr(self, "_get_task_meta_for", None)
        if read is None:  # nothing is stored, as over rpc
            return
        try:
            _once(read)("greenworker")
        except Exception as exc:  # backends raise what their drivers do
            self.outage.begin(exc)

    def listening(self, task_id: str) -> AbstractContextManager[Pause]:
        """For the length of the block, news of a task are listened for, if the backend can tell of them."""
        return nullcontext(time.sleep)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float = LONGEST_PAUSE,
        no_ack: bool = True,
        on_interval: Callable[[], object] | None = None,
    ) -> Any:
        """The result of a task that has ended. ``interval``: the longest pause between two looks for it.

        ``on_interval`` is called after each look. Raises Celery's TimeoutError.
        """
        deadline, seconds = math.inf if timeout is None else time.monotonic() + timeout, self.first_pause
        meta = self.get_task_meta(task_id)
        if meta["status"] in READY_STATES:
            return meta
        with self.listening(task_id) as pause:
            while (left := deadline - time.monotonic()) > 0:
                if on_interval is not None:
                    on_interval()
                pause(min(seconds, left))
                seconds = max(seconds, min(2 * seconds, interval))
                meta = self.get_task_meta(task_id)
                if meta["status"] in READY_STATES:
                    return meta
        raise TimeoutError("The operation timed out.")

    def close(self) -> None:
        """End what waits for news, if anything does."""

    def __reduce__(self, args: Any = (), kwargs: Any = None) -> Any:
        """AsyncResults are pickled with their backend, and other processes have only the project's own class."""
        make, (_, *how) = super().__reduce__(args, kwargs)
        return make, (self.kind, *how)


def _once(method: Any) -> Any:
    """``method`` of a backend without the decorator that databases have up to Celery 5.6.

    It tries three times, and logs a traceback each time.
    """
    plain = getattr(method, "__wrapped__", None)
    return method if plain is None else partial(plain, method.__self__)


class NoBackend(SharedBackend):
    """That of a project which keeps no results."""

    def get_task_meta(self, task_id: str, cache: bool = True) -> Any:
        raise NotImplementedError("the Celery project has no result_backend to read results from")


class SharedDatabase(SharedBackend):
    """A database through SQLAlchemy. Outside of its own pool's processes Celery connects anew for each call."""

    def __init__(self, *, connections: int, **kwargs: Any) -> None:
        from sqlalchemy.pool import QueuePool

        self._preparing = threading.Lock()
        options = dict(kwargs["app"].conf.database_engine_options or {})
        if not options.keys() & {"poolclass", "pool_size", "max_overflow"}:
            options.update(poolclass=QueuePool, pool_size=connections, max_overflow=0)
        options = {"pool_pre_ping": True, **options}
        super().__init__(connections=connections, engine_options=options, **kwargs)
        self.session_manager.forked = True  # which means to Celery that it can keep an engine, with its connections
        self.session_manager.get_engine(self.url, **self.engine_options)  # raises if there is no driver for the URL

    def _create_tables(self) -> None:
        """Not when the backend is made, for the database may be away: the first session makes them."""

    def _store_result(self, *args: Any, **kwargs: Any) -> Any:
        from sqlalchemy.exc import IntegrityError

        try:
            return super()._store_result(*args, **kwargs)
        except IntegrityError:  # another run of the task has made the row just now
            return super()._store_result(*args, **kwargs)

    def ResultSession(self, session_manager: Any = None) -> Any:  # noqa: N802 - Celery's name
        manager = session_manager or self.session_manager
        if manager.prepared:
            return super().ResultSession(manager)
        if not self._preparing.acquire(timeout=TABLES_TIMEOUT):  # without it, each of the first callers made them
            raise OSError(f"its tables were not there after {TABLES_TIMEOUT:g} s")
        try:
            return super().ResultSession(manager)
        finally:
            self._preparing.release()


class SharedCache(SharedBackend):
    """memcached, whose clients serve one caller at a time."""

    @cached_property
    def client(self) -> Any:
        make = partial(self.Client, self.servers, **self.options)
        return make() if self.backend == "memory" else Clients(make, self.connections)


class Clients:
    """Stands for one client, and has up to ``count``: each call gets one that nobody else uses."""

    def __init__(self, make: Callable[[], Any], count: int) -> None:
        self._make = make
        self._idle: queue.LifoQueue[Any] = queue.LifoQueue()
        for _ in range(count):
            self._idle.put(None)  # made when it is needed

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return partial(self._call, name)

    def _call(self, name: str, *args: Any, **kwargs: Any) -> Any:
        client, usable = self._idle.get(timeout=PATIENCE.get()), None
        try:
            client = client or self._make()
            value = getattr(client, name)(*args, **kwargs)
            if isinstance(client, threading.local):  # python-memcached, up to Celery 5.6: a connection for each thread
                client.disconnect_all()
            usable = client
            return value
        finally:
            self._idle.put(usable)  # after an error or an interruption, the next answer might be to this call
