"""An App's lazily opened resources (settings, publisher, result store, limit store), and their factories."""

from __future__ import annotations

import concurrent.futures.thread  # noqa: F401 - redis-py needs it, and it cannot be imported once the main thread exits
import contextvars
import functools
import operator
import os
import threading
import time
import zlib
from collections.abc import Callable, Coroutine, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

from greenworker.app.options import TaskDefaults
from greenworker.app.send import outages
from greenworker.app.send.ordered import MarkingPublisher
from greenworker.app.send.publishers import SentEventPublisher, SignallingPublisher
from greenworker.app.send.threads import new_threads
from greenworker.broker.connection import ConnectionOptions, LoginRefusedError
from greenworker.broker.driver import Driver
from greenworker.broker.drivers import driver_class_for, make_driver
from greenworker.broker.failed_tasks import FailedStore
from greenworker.broker.history import HistoryStore
from greenworker.broker.limits.store import LimitStore, LimitStoreOptions
from greenworker.broker.publisher import Publisher, PublisherOptions
from greenworker.broker.results.store import NullResults, ResultsOptions, ResultStore
from greenworker.broker.results.watcher import ResultWatcher
from greenworker.broker.task_stores import CONTROL_STATE, REVOKED, RevokeStore, StartLog
from greenworker.errors import AppError, BrokerError, SettingsError
from greenworker.protocol.control_state import PersistedCommand, latest_commands
from greenworker.protocol.results import ResultMeta
from greenworker.settings.kinds import ValueKind
from greenworker.settings.load import load_settings
from greenworker.settings.model import DEFAULT_CONTROL_EXCHANGE, Settings
from greenworker.settings.secrets import mask_url
from greenworker.settings.state import NO_DIRECTORY, STARTS_FILE, state_directory, with_urls
from greenworker.settings.urls import BROKER_URLS, NO_RESULTS, RESULTS_URL, database_path, is_rpc


class Lazy[Instance]:
    """An object that is created once, on the first ``get`` from any thread or greenlet.

    A forked child creates its own: the parent's object uses the parent's sockets, and its locks may be held forever.
    The child does not close the parent's object either, since that would close the parent's connections.
    """

    def __init__(self, factory: Callable[[], Instance], *, survives_fork: bool = False) -> None:
        """With ``survives_fork``, a forked child may use the parent's object, so ``get`` skips the process id check.

        Settings are read several times per task, and getpid took longer than the rest of ``get``.
        """
        self._factory = factory
        self._survives_fork = survives_fork
        self._lock = threading.Lock()
        self._instance: Instance | None = None
        self._owned = True
        self._pid = os.getpid()
        self._forked: dict[int, threading.Lock] = {}  # process id -> the lock shared by a forked child's threads

    def get(self) -> Instance:
        """Return the object. If creating it fails, the error propagates and the next call tries again."""
        if self._survives_fork and self._instance is not None:
            return self._instance
        pid = os.getpid()
        if self._pid != pid:
            with self._forked.setdefault(pid, threading.Lock()):
                if self._pid != pid:  # otherwise another thread has just done this
                    self._lock, self._instance, self._pid = threading.Lock(), None, pid
        instance = self._instance
        if instance is None:
            with self._lock:
                instance = self._instance
                if instance is None:
                    instance = self._factory()
                    self._instance, self._owned = instance, True
        return instance

    def peek(self) -> Instance | None:
        """Return the object if this process has one already."""
        return self._instance if self._pid == os.getpid() else None

    def set(self, instance: Instance) -> None:
        """Use ``instance`` from now on. The caller keeps ownership."""
        self._instance, self._owned, self._pid = instance, False, os.getpid()

    def take(self) -> Instance | None:
        """Forget the object, so the next ``get`` creates a new one. Return it if ``get`` created it in this process."""
        instance, self._instance = self._instance, None
        return instance if self._owned and self._pid == os.getpid() else None


class ThreadAccess(Protocol):
    """Returns the result of ``get`` in a form that the calling thread can use."""

    def __call__[Value](self, get: Callable[[], Value], /) -> Value: ...


class EagerResults(Protocol):
    """Where tests keep the states of eager runs, which are otherwise not stored."""

    def error_for(self, value: Any) -> Exception | None:
        """Return the error with which a worker would fail a task that returns ``value``, or None."""

    def store(self, meta: ResultMeta) -> None:
        """Store a state and wait until it can be read. Raise EncodeError."""


class Resources:
    """An App's settings, publisher and stores, plus the functions that a worker supplies.

    Each is opened on first use unless it was set. The whole process shares them, so any thread or greenlet may be
    first.
    """

    def __init__(self, load: Callable[[], Settings]) -> None:
        self.settings = Lazy(load, survives_fork=True)
        self.task_defaults = TaskDefaults(self.settings.get)
        self.publisher: Lazy[Publisher] = Lazy(lambda: open_publisher(self.settings.get()))
        self.results: Lazy[ResultStore] = Lazy(lambda: open_results(self.settings.get(), self.publisher.get))
        self.limits: Lazy[LimitStore] = Lazy(lambda: open_limits(self.settings.get()))
        self.watcher = Lazy(lambda: ResultWatcher(self.results.get))
        self.send_threads = Lazy(new_threads)
        self.run_coroutine: Callable[[Coroutine[Any, Any, Any]], Any] = run_on_new_loop
        self.eager_results: EagerResults | None = None
        self.is_for_tests = False
        self.send_event: Callable[[str, Mapping[str, Any]], None] = _discard_event
        self.access: ThreadAccess = operator.call
        self.worker_thread: int | None = None  # the thread or greenlet of the worker's own loop, if this is a worker

    def use_settings(self, settings: Settings) -> None:
        self.settings.set(settings)
        self.task_defaults.clear()

    def close(self) -> None:
        """Close everything that was opened here. It is reopened on next use."""
        publisher, results, limits = self.publisher.take(), self.results.take(), self.limits.take()
        if publisher is not None:
            publisher.close()
        if results is not None:
            results.stop()
        if limits is not None:
            limits.close()
        send_threads = self.send_threads.take()
        if send_threads is not None:
            send_threads.shutdown(wait=False)


def run_on_new_loop(body: Coroutine[Any, Any, Any]) -> Any:
    """Run ``body`` on an event loop of its own, and return its result."""
    import asyncio  # 1.3 MB, needed only for async tasks

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return asyncio.run(body)
    from concurrent.futures import ThreadPoolExecutor

    # An eager task in an async web application: this thread's event loop is running the caller, so use another thread.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(contextvars.copy_context().run, asyncio.run, body).result()


def _discard_event(kind: str, fields: Mapping[str, Any]) -> None:
    """Do nothing: there are no events outside a worker."""


def load_app_settings(config: Path | None, broker: str | None = None) -> Settings:
    """Load the settings for a process that was not started by greenworker's CLI. Raises SettingsError.

    ``broker`` is the URL from the App's code. If it is given, the embedded broker is not used, so the user needs no
    home directory.
    """
    files = (config,) if config is not None else ()
    try:
        return load_settings(config_files=files)
    except SettingsError:
        if broker is None or os.environ.get("HOME"):
            raise
        return load_settings(config_files=files, environ={**os.environ, "HOME": str(NO_DIRECTORY)})


def with_code_values(settings: Settings, broker: str | None, results: str | None) -> Settings:
    """Return ``settings`` with the URLs from the App's code filled in where the operator has set none.

    The operator's settings override the code's, and without any, an App's workers and producers still use the same
    broker. Raises SettingsError for an invalid URL.
    """
    results_are_default = settings.origin("results", "url").is_default
    code_broker = broker if settings.origin("broker", "url").is_default else None
    code_results = results if results_are_default else None
    if code_broker is None and code_results is None:
        return settings
    brokers = settings.broker.url if code_broker is None else _parsed(BROKER_URLS, code_broker, "broker")
    store = None if results_are_default else settings.results.url or NO_RESULTS  # None: derived from the broker
    if code_results is not None:
        store = _parsed(RESULTS_URL, code_results, "results")
    given = replace(
        settings, broker=replace(settings.broker, url=brokers), results=replace(settings.results, url=store)
    )
    return with_urls(given, os.environ)


def _parsed[Value](kind: ValueKind[Value], text: str, argument: str) -> Value:
    try:
        return kind.parse(text)
    except ValueError as exc:
        raise SettingsError([f"App({argument}=...): expected {exc}; got {mask_url(text)}"]) from None


def connection_options(settings: Settings) -> ConnectionOptions:
    """Return the broker connection options."""
    broker = settings.broker
    options = ConnectionOptions(
        connect_timeout=broker.connect_timeout,
        heartbeat=broker.heartbeat,
        tls_ca=broker.tls_ca,
        tls_cert=broker.tls_cert,
        tls_key=broker.tls_key,
        tls_verify=broker.tls_verify,
        redis_tls=settings.redis_tls,
        global_keyprefix=broker.global_keyprefix or "",
        sep=broker.sep or "",
        priority_steps=tuple(map(int, broker.priority_steps)),
    )
    return options if settings.make_kombu is None else replace(options, make_kombu=settings.make_kombu)


def _results_connection_options(settings: Settings) -> ConnectionOptions:
    prefix = settings.results.global_keyprefix or ""
    if prefix and prefix[-1] not in ":_-.":  # as in Celery's backends
        prefix += "_"
    return replace(connection_options(settings), section="results", global_keyprefix=prefix)


def driver_for(settings: Settings) -> Driver:
    """Return the driver for ``[broker] url``."""
    return make_driver(settings.broker.url, connection_options(settings))


def connect(settings: Settings, **overrides: Any) -> Any:
    """Open a kombu connection to the broker within ``connect_timeout``. ``overrides`` are ConnectionOptions fields."""
    options = replace(connection_options(settings), **overrides)
    return make_driver(settings.broker.url, options).connect(time.monotonic() + options.connect_timeout)


def store_driver(settings: Settings, url: str, **overrides: Any) -> Driver:
    """Return the driver for the ``url`` of ``[cluster] store_url``. ``overrides`` are ConnectionOptions fields."""
    options = replace(connection_options(settings), section="cluster", global_keyprefix="", **overrides)
    return make_driver((url,), options)


def servers(settings: Settings) -> Iterator[Driver]:
    """Yield the drivers that all workers can reach: the broker, and the other stores that are servers."""
    yield driver_for(settings)
    if settings.cluster.store_url:
        yield store_driver(settings, settings.cluster.store_url)
    results = settings.results.url
    if results and not driver_class_for(results).is_file:
        yield make_driver((results,), _results_connection_options(settings))


def open_publisher(settings: Settings) -> Publisher:
    """Open the publisher for ``[broker] url``."""
    publisher = _publisher(settings, settings.broker.publish_connections)
    if driver_class_for(settings.broker.url[0]).can_release:  # no other broker has ``ordered``
        store = Lazy(functools.partial(_store_for_marks, settings, publisher))
        publisher = MarkingPublisher(publisher, store, settings.broker.publish_timeout)
    with_events = publisher
    if settings.events.sent:
        with_events = SentEventPublisher(publisher, settings.broker.url[0], settings.events.exchange)
    return SignallingPublisher(with_events, settings.security.keys)


def _store_for_marks(settings: Settings, publisher: Publisher) -> LimitStore:
    """Return the broker's limit store. The embedded one is created, since no worker may have needed it so far."""
    driver = driver_for(settings)
    if driver.is_file:
        publisher.is_empty(settings.task.default_queue)  # raises if the broker itself is missing
    broker = settings.broker
    store = driver.limit_store(LimitStoreOptions(True, broker.synchronous, broker.file_group, joins_transactions=True))
    assert store is not None
    return store


def open_broadcasts(settings: Settings) -> Publisher:
    """Open the publisher for events and remote-control replies."""
    return _publisher(settings, broadcast_connections(settings))


def broadcast_connections(settings: Settings) -> int:
    """Return the size of the pool for events and remote-control replies."""
    return min(2, settings.broker.publish_connections)


def publisher_options(settings: Settings) -> PublisherOptions:
    broker = settings.broker
    return PublisherOptions(
        timeout=broker.publish_timeout,
        connections=broker.publish_connections,
        synchronous=broker.synchronous,
        file_group=broker.file_group,
    )


def _publisher(settings: Settings, connections: int) -> Publisher:
    return driver_for(settings).publisher(replace(publisher_options(settings), connections=connections))


def start_log(settings: Settings) -> StartLog:
    """Return the store that counts the starts of redelivered tasks.

    It is in the first of ``servers`` that can hold it, else in the embedded broker's directory, else in the state
    directory.
    """
    for server in servers(settings):
        log = server.start_log()
        if log is not None:
            return log
    from greenworker.broker.sqlite.task_stores import SqliteStarts

    url = settings.broker.url[0]
    folder = database_path(url).parent if driver_class_for(url).is_file else state_directory(settings)
    return SqliteStarts(folder / STARTS_FILE, settings.broker.file_group)


def stored_topic(settings: Settings, topic: str) -> str:
    """Return the name under which ``topic`` is stored. Stored commands must reach only the nodes that live ones do."""
    namespace = settings.cluster.control_exchange
    if namespace == DEFAULT_CONTROL_EXCHANGE:
        return topic
    return f"{namespace}.{topic}"


def revoke_store(settings: Settings) -> RevokeStore:
    """Return the broker's store of revokes for workers that start later. Add a revoke before broadcasting it."""
    return driver_for(settings).revoke_store(stored_topic(settings, REVOKED))


def control_state_store(settings: Settings) -> RevokeStore:
    """Return the broker's store of control state (protocol/control_state.py) for workers that start later."""
    return driver_for(settings).revoke_store(stored_topic(settings, CONTROL_STATE))


def failed_store(settings: Settings) -> FailedStore | None:
    """Return the broker's store of failed tasks, or None if it cannot keep them."""
    return driver_for(settings).failed_store(publisher_options(settings))


def stored_commands(settings: Settings, timeout: float) -> list[PersistedCommand]:
    """Return the latest stored command for each subject. Raise the store's errors, or ValueError."""
    stored = control_state_store(settings).read(timeout)
    return latest_commands([*stored.ids, *stored.stamps])  # see PersistedCommand.is_task_control


def results_options(settings: Settings, *, create: bool = False) -> ResultsOptions:
    """Return the result store's options. Only the worker sets ``create``, which creates a missing database."""
    results = settings.results
    return ResultsOptions(
        expires=results.expires,
        serializer=results.serializer,
        create=create,
        synchronous=settings.broker.synchronous,
        file_group=settings.broker.file_group,
        connections=results.connections,
        persistent=results.persistent,
        buffer_limit=results.buffer_limit,
        spill_bytes=results.spill_bytes,
        spill_folder=state_directory(settings) if create else None,
    )


def results_store(settings: Settings, publisher: Callable[[], Publisher], *, create: bool = False) -> ResultStore:
    """Return the store for ``[results] url``, not yet started. Raise SettingsError for an unsupported URL."""
    url, options = settings.results.url, results_options(settings, create=create)
    if url in {None, NO_RESULTS}:
        return NullResults()
    if is_rpc(url):
        broker = driver_for(settings)
        if not broker.has_reply_queues:
            raise SettingsError(
                ["[results] url: rpc:// needs RabbitMQ, Redis or PostgreSQL; with this broker, leave it unset"]
            )
        from greenworker.broker.rpc import RpcResults

        return RpcResults(broker, publisher, options)
    return make_driver((url,), _results_connection_options(settings)).result_store(options)


def open_results(settings: Settings, publisher: Callable[[], Publisher]) -> ResultStore:
    """Start and return the store for ``[results] url``, for reading. It must already exist."""
    store = results_store(settings, publisher)
    store.start()
    return store


def _store_candidates(settings: Settings, create: bool) -> Iterator[tuple[Driver, LimitStoreOptions]]:
    """Yield each of ``servers`` with the options for a store on it."""
    options = LimitStoreOptions(create, settings.broker.synchronous, settings.broker.file_group)
    for server in servers(settings):
        yield server, options
        # Any later server may serve several brokers
        options = replace(options, broker=functools.partial(_identity, settings))


def limit_store(settings: Settings, *, create: bool = False) -> LimitStore | None:
    """Return the store of shared limits, or None if neither the broker nor the result store can hold them."""
    for server, options in _store_candidates(settings, create):
        store = server.limit_store(options)
        if store is not None:
            return store
    return None


def history_store(settings: Settings, *, create: bool = False) -> HistoryStore:
    """Return the store of the task history: the server that holds the limits, or else a file on this machine."""
    for server, options in _store_candidates(settings, create):
        store = server.history_store(options)
        if store is not None:
            return store
    from greenworker.broker.sqlite.history import SqliteHistory  # lazy, like the drivers

    # Workers of several brokers may share the directory. Only the address counts, because passwords change.
    address = Driver.identity(driver_for(settings), 0.0)
    return SqliteHistory(state_directory(settings) / f"history-{zlib.crc32(address.encode()):08x}.db", options)


def _identity(settings: Settings) -> str:
    """Return Driver.identity, retrying for up to ``publish_timeout``."""
    timeout = settings.broker.publish_timeout
    ask = functools.partial(driver_for(settings).identity, time.monotonic() + timeout)
    return outages.retry(
        ask, lambda exc: isinstance(exc, BrokerError) and not isinstance(exc, LoginRefusedError), timeout
    )


def open_limits(settings: Settings) -> LimitStore:
    """Like ``limit_store``, but raise AppError instead of returning None."""
    store = limit_store(settings)
    if store is None:
        raise no_limit_store(settings)
    return store


def no_limit_store(settings: Settings) -> AppError:
    """Return an error that explains which settings enable shared limits."""
    broker, results = mask_url(settings.broker.url[0]), settings.results.url
    results = NO_RESULTS if results in {None, NO_RESULTS} else mask_url(str(results))
    fix = "[cluster] store_url to PostgreSQL or Redis"
    if results == NO_RESULTS:  # otherwise the project may depend on its backend
        fix = f"[results] url to a Redis server, such as redis://host:6379/0, or {fix}"
    return AppError(
        "debounce, unique, fair, max_running, pause_after and rates per key need a store that all processes can "
        "reach, but neither "
        f"[broker] url ({broker}) nor [results] url ({results}) provides one: set {fix}"
    )
