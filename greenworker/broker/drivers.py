"""Driver lookup by URL. The drivers, and the modules they import, must never import this module."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any

from greenworker.broker.connection import KOMBU_PREFIX, ConnectionOptions
from greenworker.broker.delivery import Delivery
from greenworker.broker.driver import Driver
from greenworker.broker.source import Source, SourceOptions
from greenworker.green.base import LoopWaiter
from greenworker.settings.urls import BROKERS, KOMBU, broker_of


def driver_class_for(url: str) -> type[Driver]:
    """Return the driver class for a broker or result store URL, importing it on first use."""
    return _import_driver(broker_of(url).driver)


def native_driver_class(url: str) -> type[Driver]:
    """Return the native driver class for this kind of broker, even if the URL selects kombu's transport."""
    return driver_class_for(url.removeprefix(KOMBU_PREFIX))


def connection_driver_class(connection: Any) -> type[Driver]:
    """Return the driver class for the broker behind an open kombu connection, including one that we did not open."""
    name = connection.transport.driver_type
    return _import_driver(name if any(kind.driver == name for kind in BROKERS) else KOMBU.driver)


def make_driver(urls: Sequence[str], connecting: ConnectionOptions) -> Driver:
    """Return a driver for a failover list of URLs, which must all be for the same kind of broker."""
    return driver_class_for(urls[0])(urls, connecting)


def open_any(urls: Sequence[str], connecting: ConnectionOptions, deadline: float = math.inf) -> Any:
    """See Driver.connect."""
    return make_driver(urls, connecting).connect(deadline)


def make_source(
    url: str,
    connecting: ConnectionOptions,
    on_delivery: Callable[[Delivery], None],
    waiter: LoopWaiter,
    options: SourceOptions,
) -> Source:
    """See Driver.source. Closes ``waiter`` on failure."""
    try:
        return make_driver([url], connecting).source(on_delivery, waiter, options)
    except BaseException:
        waiter.close()
        raise


def _import_driver(package: str) -> type[Driver]:
    driver: type[Driver] = import_module(f"greenworker.broker.{package}.driver").DRIVER
    return driver
