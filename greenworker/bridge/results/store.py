"""The results of a Celery project: one result backend for all tasks of a worker, and how greenworker reads it.

Celery makes a result backend for every thread, and so for every green thread, which takes longer than most tasks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from functools import partial
from types import SimpleNamespace
from typing import Any

from celery.app import backends
from celery.exceptions import TimeoutError

from greenworker.bridge.results.async_backends import SharedRedis, SharedRpc
from greenworker.bridge.results.backends import NoBackend, SharedBackend, SharedCache, SharedDatabase
from greenworker.bridge.results.batched import DocumentWriter
from greenworker.errors import ResultsError, ResultTimeoutError, SettingsError
from greenworker.protocol.results import PENDING, ResultMeta
from greenworker.results.record import Record
from greenworker.settings.secrets import mask_url

CONNECTIONS = 10  # the default of [results] connections

_ADDITIONS: Mapping[str, Any] = {  # by name, since importing a backend's module needs its driver
    "celery.backends.base.DisabledBackend": NoBackend,
    "celery.backends.cache.CacheBackend": SharedCache,
    "celery.backends.database.DatabaseBackend": SharedDatabase,
    "celery.backends.redis.RedisBackend": SharedRedis,
    "celery.backends.rpc.RPCBackend": SharedRpc,
}


def share_backend(celery: Any, connections: int = CONNECTIONS) -> Any:
    """Have all threads and green threads use one backend object of the app ``celery``; returns it.

    It opens as many connections as the project's own settings say (``redis_max_connections``, ``pool_size`` in
    ``database_engine_options``), else at most ``connections``. Raises SettingsError if the project's backend cannot be
    made.
    """
    wanted = celery.backend_cls or celery.conf.result_backend
    try:
        kind, url = backends.by_url(wanted, celery.loader)
        backend = _shared(kind)(app=celery, url=url, connections=connections)
    except Exception as exc:  # drivers have their own for a URL that they cannot use
        reason = " ".join(str(exc).split())
        raise SettingsError(
            [
                f"result_backend of the Celery project: {mask_url(str(wanted))} cannot be used: {reason.rstrip('.')}. "
                "Install what is missing, or set another one"
            ]
        ) from exc
    # These two are where Celery looks for a thread's own backend and reply queue.
    celery._local = SimpleNamespace(oid=celery.oid)
    celery._backend_cache = backend
    return backend


def _shared(kind: Any) -> Any:
    """The class ``kind`` of a backend, with what it needs to be shared."""
    names = [f"{base.__module__}.{base.__name__}" for base in kind.__mro__]
    addition = next((_ADDITIONS[name] for name in names if name in _ADDITIONS), SharedBackend)
    return type(kind.__name__, (addition, kind), {"kind": kind})


class CeleryResults:
    """The ResultStore (results/store.py) over Celery's backend.

    ``store`` does nothing: Celery's tracer and Request have stored the result when it is called. In a worker, those of
    plain tasks are given to ``writer``, if there is one.
    """

    keeps = False

    def __init__(self, celery: Any, writer: DocumentWriter | None = None) -> None:
        self.writer = writer
        self._celery = celery

    @property
    def full(self) -> bool:
        return self.writer is not None and self.writer.store.full

    @property
    def waiting(self) -> int:
        return 0 if self.writer is None else self.writer.store.waiting

    def start(self) -> None:
        """Have the log say now if the backend is away. The worker's start does not wait for that."""
        if self.writer is not None:
            self.writer.store.writer.start()
        threading.Thread(target=self._celery.backend.look, name="results-look", daemon=True).start()

    def reply_to(self) -> str | None:
        """See ResultStore.reply_to."""
        backend = self._celery.backend
        if not isinstance(backend, SharedRpc):
            return None
        backend.on_task_call(None, "")
        return str(self._celery.thread_oid)

    def store(self, meta: ResultMeta, stored: Callable[[], None] | None = None) -> None:
        if stored is not None:
            stored()

    def write(self, record: Record) -> None:
        """Have the ``writer`` store what it has made a record of."""
        assert self.writer is not None
        self.writer.store.writer.put(record)

    def get(self, task_id: str) -> ResultMeta | None:
        found = _read(task_id, self._celery.backend.get_task_meta)
        return None if found.status == PENDING else found

    def wait(self, task_id: str, timeout: float) -> ResultMeta:
        return _read(task_id, partial(self._celery.backend.wait_for, timeout=timeout))

    def forget(self, task_id: str) -> None:
        self._celery.backend.forget(task_id)

    def flush(self, timeout: float) -> bool:
        return self.writer is None or self.writer.store.flush(timeout)

    def stop(self) -> None:
        """Other connections of Celery's backend end with the process."""
        if self.writer is not None:
            self.writer.store.writer.stop()
        self._celery.backend.close()


def _read(task_id: str, read: Callable[[str], Any]) -> ResultMeta:
    try:
        found = read(task_id)
    except TimeoutError as exc:
        raise ResultTimeoutError(f"no result of task {task_id} in time") from exc
    except Exception as exc:  # backends raise what their drivers do
        raise ResultsError(f"result of task {task_id}: {type(exc).__name__}: {exc}") from exc
    return ResultMeta(task_id, found["status"], found["result"], traceback=found.get("traceback"))
