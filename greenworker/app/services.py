"""Opens what an App needs (publisher, results store, limit store) as its settings say."""

from __future__ import annotations

import concurrent.futures.thread  # noqa: F401 - redis-py needs it: it cannot be imported when the main thread has ended
import functools
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import TypeVar

from greenworker.app.send.publishers import EventfulPublisher, SignallingPublisher
from greenworker.base.clock import backoff
from greenworker.broker.connection import ConnectionOptions, LoginRefusedError
from greenworker.broker.driver import Driver
from greenworker.broker.drivers import driver_at, driver_of
from greenworker.broker.publisher import Publisher, PublisherOptions
from greenworker.broker.task_stores import ORDERS, RevokeStore, StartLog
from greenworker.errors import AppError, BrokerError, SettingsError
from greenworker.limits.store import LimitStore, LimitStoreOptions
from greenworker.results.store import NullResults, ResultsOptions, ResultStore
from greenworker.settings.model import Settings
from greenworker.settings.secrets import mask_url
from greenworker.settings.state import STARTS_FILE, state_directory
from greenworker.settings.urls import NO_RESULTS, database_path, is_rpc

Value = TypeVar("Value")

RETRY_DELAY, RETRY_DELAY_MAX = 0.1, 2.0


def connection_options(settings: Settings) -> ConnectionOptions:
    """The options for connecting to the broker."""
    broker = settings.broker
    options = ConnectionOptions(
        connect_timeout=broker.connect_timeout,
        heartbeat=broker.heartbeat,
        tls_ca=broker.tls_ca,
        tls_cert=broker.tls_cert,
        tls_key=broker.tls_key,
        tls_verify=broker.tls_verify,
        global_keyprefix=broker.global_keyprefix or "",
        sep=broker.sep or "",
        priority_steps=tuple(map(int, broker.priority_steps)),
    )
    return options if settings.make_kombu is None else replace(options, make_kombu=settings.make_kombu)


def driver_for(settings: Settings) -> Driver:
    """The driver for ``[broker] url``."""
    return driver_at(settings.broker.url, connection_options(settings))


def _servers(settings: Settings) -> Iterator[Driver]:
    """What all workers of this broker can reach: the broker, and the results store if it is on a server."""
    yield driver_for(settings)
    results = settings.results.url
    if results and not driver_of(results).is_file:
        yield driver_at((results,), replace(connection_options(settings), section="results"))


def open_publisher(settings: Settings) -> Publisher:
    """The publisher for ``[broker] url``."""
    publisher = _publisher(settings, settings.broker.publish_connections)
    eventful = EventfulPublisher(publisher, settings.broker.url[0]) if settings.events.sent else publisher
    return SignallingPublisher(eventful, settings.security.keys)


def open_broadcasts(settings: Settings) -> Publisher:
    """The publisher of events and of replies to remote control."""
    return _publisher(settings, 2)


def publisher_options(settings: Settings) -> PublisherOptions:
    """The options for publishing."""
    broker = settings.broker
    return PublisherOptions(
        timeout=broker.publish_timeout,
        connections=broker.publish_connections,
        synchronous=broker.synchronous,
        file_group=broker.file_group,
        lease_timeout=broker.lease_timeout,
    )


def _publisher(settings: Settings, connections: int) -> Publisher:
    return driver_for(settings).publisher(replace(publisher_options(settings), connections=connections))


def start_log(settings: Settings) -> StartLog:
    """Where the starts of redelivered tasks are counted: in Redis if it is the broker or the results store, else in the
    embedded broker's folder, else in the state folder.
    """
    for server in _servers(settings):
        log = server.start_log()
        if log is not None:
            return log
    from greenworker.broker.sqlite.task_stores import SqliteStarts

    url = settings.broker.url[0]
    folder = database_path(url).parent if driver_of(url).is_file else state_directory(settings)
    return SqliteStarts(folder / STARTS_FILE, settings.broker.file_group)


def revoke_store(settings: Settings) -> RevokeStore:
    """Where the broker keeps revokes for workers that start later. Add a revoke here before broadcasting it."""
    return driver_for(settings).revoke_store()


def order_store(settings: Settings) -> RevokeStore:
    """Where the broker keeps what all nodes were told (protocol/control_state.py) for workers that start later."""
    return driver_for(settings).revoke_store(ORDERS)


def results_options(settings: Settings, *, create: bool = False) -> ResultsOptions:
    """The options of the results store. Only the worker sets ``create``, which creates a missing database."""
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
    """The store of ``[results] url``, not started. Raises SettingsError for a URL that no store serves."""
    url, options = settings.results.url, results_options(settings, create=create)
    if url in {None, NO_RESULTS}:
        return NullResults()
    if is_rpc(url):
        broker = driver_for(settings)
        if not broker.has_reply_queues:
            raise SettingsError(
                ["[results] url: rpc:// needs RabbitMQ or Redis; beside the embedded broker leave it out"]
            )
        from greenworker.broker.rpc import RpcResults

        return RpcResults(broker, publisher, options)
    return driver_at((url,), replace(connection_options(settings), section="results")).result_store(options)


def open_results(settings: Settings, publisher: Callable[[], Publisher]) -> ResultStore:
    """The store of ``[results] url``, started, for reading. It must exist."""
    store = results_store(settings, publisher)
    store.start()
    return store


def limit_store(settings: Settings, *, create: bool = False) -> LimitStore | None:
    """The store of the limits that processes share; None if neither broker nor results store can keep them."""
    options = LimitStoreOptions(create, settings.broker.synchronous, settings.broker.file_group)
    for server in _servers(settings):
        store = server.limit_store(options)
        if store is not None:
            return store
        options = replace(options, broker=functools.partial(_identity, settings))  # all others are shared by brokers
    return None


def _identity(settings: Settings) -> str:
    """See Driver.identity. Tries for as long as a message would be tried to be published."""
    deadline = time.monotonic() + settings.broker.publish_timeout
    for delay in backoff(RETRY_DELAY, RETRY_DELAY_MAX):
        try:
            return driver_for(settings).identity(deadline)
        except LoginRefusedError:
            raise
        except BrokerError:
            if time.monotonic() + delay >= deadline:
                raise
        time.sleep(delay)
    raise AssertionError("delays never end")


def open_limits(settings: Settings) -> LimitStore:
    """Like ``limit_store``, but raises AppError instead of returning None."""
    store = limit_store(settings)
    if store is None:
        raise no_limit_store(settings)
    return store


def no_limit_store(settings: Settings) -> AppError:
    """An error that says which settings allow shared limits."""
    broker, results = mask_url(settings.broker.url[0]), settings.results.url
    results = NO_RESULTS if results in {None, NO_RESULTS} else mask_url(str(results))
    return AppError(
        "tasks with unique or max_running need a place that all processes reach, which neither [broker] url "
        f"({broker}) nor [results] url ({results}) is: set [results] url to a Redis server, such as "
        "redis://host:6379/0, or use Redis or the embedded broker"
    )
