"""Shares one Celery result backend among all tasks of a worker, and adapts it to greenworker's interfaces.

Celery creates a backend per thread, and therefore per green thread, which takes longer than most tasks do.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any

from celery.app import backends
from celery.exceptions import TimeoutError

from greenworker.base.catalog import guard
from greenworker.celery_compat.results.async_backends import SharedRedis, SharedRpc
from greenworker.celery_compat.results.backends import NoBackend, SharedBackend, SharedCache, SharedDatabase
from greenworker.celery_compat.results.batched import DocumentWriter
from greenworker.celery_compat.versions import reason_for_fallback
from greenworker.errors import ResultsError, ResultTimeoutError, SettingsError
from greenworker.protocol.results import PENDING, ResultMeta
from greenworker.settings.secrets import mask_url

CONNECTIONS = 10  # the default of [results] connections

_MIXINS: Mapping[str, Any] = {  # keyed by name, because importing a backend requires its driver
    "celery.backends.base.DisabledBackend": NoBackend,
    "celery.backends.cache.CacheBackend": SharedCache,
    "celery.backends.database.DatabaseBackend": SharedDatabase,
    "celery.backends.redis.RedisBackend": SharedRedis,
    "celery.backends.rpc.RPCBackend": SharedRpc,
}


def share_backend(celery: Any, connections: int = CONNECTIONS) -> Any:
    """Make all threads and green threads share one backend instance of the app ``celery``, and return it.

    The project's settings limit its connections (``redis_max_connections``, or ``pool_size`` in
    ``database_engine_options``); otherwise ``connections`` does. Raise SettingsError if the backend cannot be created.
    """
    with _creating_backend(celery) as wanted:
        kind, url = backends.by_url(wanted, celery.loader)
        backend = _shared_class(kind)(app=celery, url=url, connections=connections)
    is_only_read = bool(reason_for_fallback())  # by a command: a worker then has Celery's own backend
    if isinstance(backend, SharedRedis) and not is_only_read:
        guard.require("celery_redis_results")
    # Celery looks up the per-thread backend and reply queue in these two attributes.
    celery._local = SimpleNamespace(oid=celery.oid)
    celery._backend_cache = backend
    return backend


def check_own_backend(celery: Any) -> Any:
    """Return Celery's own backend for this thread. Raise SettingsError if it cannot be created."""
    with _creating_backend(celery):
        return celery.backend


@contextmanager
def _creating_backend(celery: Any) -> Iterator[Any]:
    """Yield the URL or class of the project's backend, and turn an error in the block into a SettingsError."""
    wanted = celery.backend_cls or celery.conf.result_backend
    try:
        yield wanted
    except Exception as exc:  # each driver has its own exceptions for an unusable URL
        reason = " ".join(str(exc).split())
        advice = "Install the missing package or configure another backend"
        if str(wanted).startswith(("postgresql:", "postgres:", "sqlite:")):  # many projects reuse the broker's URL
            reason = "Celery has no backend for this scheme"
            advice = "Keep your earlier backend, or use django-db or a db+ URL of SQLAlchemy"
        raise SettingsError(
            [
                f"result_backend of the Celery project: {mask_url(str(wanted))} cannot be used: {reason.rstrip('.')}. "
                f"{advice}"
            ]
        ) from exc


def _shared_class(kind: Any) -> Any:
    """Return a subclass of the backend class ``kind`` with the mixin that makes it shareable."""
    names = [f"{base.__module__}.{base.__name__}" for base in kind.__mro__]
    mixin = next((_MIXINS[name] for name in names if name in _MIXINS), SharedBackend)
    return type(kind.__name__, (mixin, kind), {"kind": kind})


class CeleryPendingResults:
    """Implements PendingResults (broker/results/store.py) for Celery's backend, and for the fast path's ``writer``."""

    def __init__(self, celery: Any, writer: DocumentWriter | None) -> None:
        self._store = None if writer is None else writer.store
        self._celery = celery

    @property
    def full(self) -> bool:
        return self._store is not None and self._store.full

    @property
    def waiting(self) -> int:
        return 0 if self._store is None else self._store.waiting

    @property
    def fault(self) -> str:
        outage = vars(self._celery.backend).get("outage")  # it exists once a result was stored
        if self._store is None:
            return outage.fault if outage else ""
        # The fast path bypasses Celery's backend, so nothing may ever end an outage that it has seen.
        return self._store.fault or (outage.fault if outage and outage.failing_for else "")

    @property
    def failing_for(self) -> float:
        outage = vars(self._celery.backend).get("outage")
        return max(self._store.failing_for if self._store else 0.0, outage.failing_for if outage else 0.0)

    def start(self) -> None:
        """Start the writer, and probe the backend in the background so that an outage is logged immediately."""
        if self._store is not None:
            self._store.writer.start()
        if isinstance(self._celery.backend, SharedBackend):
            threading.Thread(target=self._celery.backend.probe, name="results-probe", daemon=True).start()

    def stop(self) -> None:
        """Stop the writer and the listener. The backend's other connections close when the process exits."""
        if self._store is not None:
            self._store.writer.stop()
        if isinstance(self._celery.backend, SharedBackend):
            self._celery.backend.close()


class CeleryResults:
    """Implements ResultReader (broker/results/store.py) on top of Celery's backend."""

    groups = None

    def __init__(self, celery: Any) -> None:
        self._celery = celery

    def reply_to(self) -> str | None:
        backend = self._celery.backend
        if not isinstance(backend, SharedRpc):
            return None
        backend.on_task_call(None, "")
        return str(self._celery.thread_oid)

    def get(self, task_id: str) -> ResultMeta | None:
        found = _read(task_id, self._celery.backend.get_task_meta)
        return None if found.status == PENDING else found

    def wait(self, task_id: str, timeout: float) -> ResultMeta:
        return _read(task_id, partial(self._celery.backend.wait_for, timeout=timeout))

    def forget(self, task_id: str) -> None:
        self._celery.backend.forget(task_id)


def _read(task_id: str, read: Callable[[str], Any]) -> ResultMeta:
    try:
        found = read(task_id)
    except TimeoutError as exc:
        raise ResultTimeoutError(f"timed out waiting for the result of task {task_id}") from exc
    except Exception as exc:  # backends let their drivers' exceptions through
        raise ResultsError(f"result of task {task_id}: {type(exc).__name__}: {exc}") from exc
    return ResultMeta(task_id, found["status"], found["result"], traceback=found.get("traceback"))
