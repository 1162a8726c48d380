"""Creates the worker's pool of database sessions, and makes Django's new connections use it."""

from __future__ import annotations

import functools
import importlib
import sys
import threading
from collections.abc import Callable, Mapping
from typing import Any

from greenworker.base.shared_flag import SharedFlag
from greenworker.errors import SettingsError
from greenworker.green.base import Backend
from greenworker.integrations.django.database_limits import SERVERLESS_VENDORS, database_limits, own_pool_size
from greenworker.integrations.django.database_pool import UNSHARED_TIMEOUT, WAIT_TIMEOUT, DatabasePool
from greenworker.integrations.django.database_servers import DjangoHeadroom
from greenworker.integrations.django.limited_connections import UnsharedConnection
from greenworker.integrations.django.pooled_connection import (
    InheritedConnection,
    PersistentConnection,
    PooledConnection,
)
from greenworker.integrations.django.session_values import ValueReaders
from greenworker.integrations.django.touches import TENANT_BACKENDS, TouchLog, backend_toucher
from greenworker.settings.baseline import Baseline
from greenworker.settings.kinds import ALWAYS


def share_connections(
    backend: Backend,
    size: int,
    children: Callable[[], int] = lambda: 0,
    timeout: float | None = None,
    *,
    share: bool | str = True,
    slots: int = 0,
    reuse_max: int = 0,
    baseline: Baseline | None = None,
    is_explicit: bool = False,
    processes: int = 1,
    has_sessions: SharedFlag | None = None,
) -> DatabasePool:
    """Let all other threads share ``size`` sessions of each of Django's databases, less one for each child process.

    The calling thread keeps Django's plain connections, because it runs the consumer and must never wait.

    * ``children`` returns how many connections the child processes may be holding.
    * ``timeout`` replaces the usual limits on a task's wait.
    * ``share`` is the setting ``share_database_connections``: True, ALWAYS, or False to apply only the limit.
    * ``slots`` is the concurrency, to which the limit can grow without sharing.
    * ``reuse_max`` is CELERY_DB_REUSE_MAX.
    * ``is_explicit`` says that the operator has chosen ``size``. Otherwise the limit can grow to the ``baseline``, and
      shrinks to fit a small server.
    * ``processes`` is the number of worker processes, which divide a server's connections among them.
    * ``has_sessions`` tells the child processes whether the pool has any sessions open.
    """
    db = sys.modules["django.db"]
    unshared_slots = 0 if share else slots
    limits = database_limits(size, baseline, is_explicit=is_explicit, unshared_slots=unshared_slots)
    own_pools = 1
    if baseline is not None and baseline.is_prefork:
        own_pools = max(baseline.processes, unshared_slots)
        if not share and not reuse_max:
            _use_pooled_sessions_once(db)

    def usual_limit(usable_on_server: int) -> int:
        """Return how many tasks to admit, given how many of the server's connections we may use."""
        connections = size
        if not is_explicit:
            # Leave room on a small server, which would otherwise refuse the extra connections that end a deadlock.
            # But do not go below what Celery would open.
            # With size 20, a share of 8 gives 8 if Celery would open 4, and 12 if it would open 12.
            share_of_server = usable_on_server // processes
            fitting = max(share_of_server, limits.in_celery)
            connections = min(size, fitting)
        return limits.usual(connections - children())

    has_sessions = has_sessions or SharedFlag()
    is_threaded = baseline is not None and baseline.is_threaded
    pool = DatabasePool(
        backend,
        usual_limit,
        limits.overflow,
        timeout or WAIT_TIMEOUT,
        children=children,
        has_sessions=has_sessions,
        celery_limit=limits.in_celery if is_threaded else 0,
        is_shared=bool(share),
        permit_timeout=timeout or (WAIT_TIMEOUT if share else UNSHARED_TIMEOUT),
    )
    touch_log = TouchLog(pool)
    db.connections.greenworker_touch_log = touch_log  # The worker's diagnostics read it from there.
    value_readers = ValueReaders()
    headroom = DjangoHeadroom(pool, limits.ceiling)
    consumer_thread = threading.get_ident()
    trusts_sql = share == ALWAYS
    if trusts_sql:
        _run_receivers_once_per_session()

    @functools.cache
    def with_mixin(mixin: type, backend_class: type) -> type:
        """Return a subclass of a backend's DatabaseWrapper that uses the pool, and passes for the original."""
        class_attributes = {
            "__module__": backend_class.__module__,
            # Django sends connection_created with ``sender=self.__class__``. A receiver that has subscribed to the
            # backend's class would not be called for a subclass.
            "__class__": property(lambda _: backend_class),
            # The rest are the mixins' settings. They are on the class because ``__init__`` keeps Django's arguments.
            "shared_pool": pool,
            "touch_log": touch_log,
            "value_readers": value_readers,
            "headroom": headroom,
            "own_pools": own_pools,
            "reuse_max": reuse_max,
            "trusts_sql": trusts_sql,
            "always_touched_by": None if trusts_sql else backend_toucher(backend_class),
        }
        return type(backend_class.__name__, (mixin, backend_class), class_attributes)

    load_backend = functools.cache(db.utils.load_backend)

    def create_connection(alias: str) -> Any:
        """Django calls this when a thread first uses an alias."""
        settings = db.connections.settings[alias]
        backend_class = load_backend(settings["ENGINE"]).DatabaseWrapper
        if backend_class.vendor in SERVERLESS_VENDORS or threading.get_ident() == consumer_thread:
            return backend_class(settings, alias)
        mixin = PooledConnection if share else _mixin_without_sharing(settings, baseline, reuse_max)
        pooled_class = with_mixin(mixin, backend_class)
        return pooled_class(settings, alias)

    db.connections.create_connection = create_connection
    return pool


def _mixin_without_sharing(database: Mapping[str, Any], baseline: Baseline | None, reuse_max: int) -> type:
    """Return the mixin that closes or reuses a run's session afterwards as the project's own worker would."""
    if baseline is None or own_pool_size(database) is not None:  # Such a pool gets the session back, and decides.
        return UnsharedConnection
    is_celery_project = baseline.pool is not None
    if not is_celery_project:
        return UnsharedConnection if database["CONN_MAX_AGE"] == 0 else PersistentConnection
    # Celery's green pools start a thread for each task, so CELERY_DB_REUSE_MAX has no effect in them.
    if reuse_max and not baseline.is_patched:
        return InheritedConnection
    return UnsharedConnection


def _use_pooled_sessions_once(db: Any) -> None:
    """Make Django's own pools replace each session that comes back. Celery's prefork closes them after each task."""
    for alias, database in db.connections.settings.items():
        pool_options = database["OPTIONS"].get("pool")
        if not pool_options:
            continue
        connection = db.connections[alias]
        connection.close()
        connection.close_pool()  # The import may have created it, with the old options.
        given = {} if pool_options is True else pool_options
        database["OPTIONS"] = {**database["OPTIONS"], "pool": {**given, "max_lifetime": 0}}


def check_sharing(share: bool | str) -> None:
    """Raise SettingsError if ``share`` is ALWAYS, and a database's backend is known to keep state in its sessions."""
    if share != ALWAYS:
        return
    db = sys.modules["django.db"]
    for alias, settings in db.connections.settings.items():
        backend_class = db.utils.load_backend(settings["ENGINE"]).DatabaseWrapper
        for cls in backend_class.__mro__:
            if cls.__module__.startswith(TENANT_BACKENDS):
                problem = (
                    f"[worker] share_database_connections = always: expected backends that leave nothing in a session, "
                    f"but database {alias!r} uses {cls.__module__}, which keeps the tenant there. Tasks would use each "
                    "other's schemas: remove the setting"
                )
                raise SettingsError([problem])


@functools.cache  # All callers must get the same signal.
def session_reused() -> Any:
    """Return the Django signal that is sent in place of ``connection_created`` for a session that is already set up.

    The worker listens to both signals, to learn which tasks have a connection to release when they end.
    """
    return importlib.import_module("django.dispatch").Signal()


@functools.cache  # The signal must only be patched once.
def _run_receivers_once_per_session() -> None:
    """Leave out ``connection_created`` for sessions that its receivers have already set up."""
    signal = importlib.import_module("django.db.backends.signals").connection_created
    send = signal.send

    def send_once(sender: Any, **named: Any) -> Any:
        connection = named.get("connection")
        if isinstance(connection, PooledConnection) and connection.can_skip_receivers:
            return session_reused().send(sender, **named)
        return send(sender, **named)

    signal.send = send_once
