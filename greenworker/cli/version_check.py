"""Checks at startup the private names that a worker would otherwise miss only once it connects or restarts."""

from __future__ import annotations

import sys
import warnings

from greenworker.base.catalog import guard
from greenworker.base.catalog.brokers import REQUIRED_BY_DRIVER
from greenworker.base.catalog.integrations import INTEGRATIONS
from greenworker.base.catalog.rows import Kind
from greenworker.green.patching import GREEN_POOLS
from greenworker.integrations.registry import registry
from greenworker.settings import Settings
from greenworker.settings.urls import broker_of


def check_private_names(settings: Settings) -> None:
    """Raise VersionError if a package lacks what these settings need, and warn of fallbacks. Call after the import."""
    required = ["exit_handlers", "thread_context"]
    if settings.worker.pool in GREEN_POOLS:
        required += ["threading", settings.worker.pool]
    required += REQUIRED_BY_DRIVER[broker_of(settings.broker.url[0]).driver]
    for url in settings.results.url, settings.cluster.store_url:
        if url and broker_of(url).driver == "redis":
            required.append("redis_sockets")
    with warnings.catch_warnings(action="ignore"):  # eventlet warns on import that it is being retired
        for name in required:
            guard.require(name)
    guard.warn_of_fallbacks()
    if settings.celery_pool is not None:
        from greenworker.celery_compat.versions import warn_of_fallback  # lazy: Celery is optional

        warn_of_fallback()


def check_integrations(settings: Settings) -> None:
    """Warn of each imported library whose integration would decline. A worker does that as it installs them."""
    for name, row in INTEGRATIONS.items():
        suits_pool = row.kind is not Kind.GREEN or settings.worker.pool in GREEN_POOLS
        is_off = name in settings.worker.disabled_integrations or registry.is_off(name)
        is_wanted = {Kind.REUSE: settings.worker.reuse_connections, Kind.LIMITER: settings.hosts}.get(row.kind, True)
        if row.module in sys.modules and suits_pool and is_wanted and not is_off:
            guard.is_usable(name)
