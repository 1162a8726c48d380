"""Decides whether a worker leaves a template, and imports for it what each of its forks would otherwise import."""

from __future__ import annotations

import logging
import pkgutil
from importlib import import_module

from greenworker.app.app import App
from greenworker.integrations.django.release import uses_django
from greenworker.settings import Settings
from greenworker.settings.urls import broker_of

logger = logging.getLogger(__name__)

# Imported on demand elsewhere, because a single process may do without them
LAZY_MODULES = (
    "greenworker.integrations.calls.observer",
    "greenworker.scheduling.gates.child",
    "greenworker.worker.child",
)


def wants_preload(app: App, settings: Settings) -> bool:
    """Return ``[worker] preload``, or else whether the project was written to be forked after its import."""
    if settings.worker.preload is not None:
        return settings.worker.preload
    celery = getattr(app, "celery", None)
    if celery is None:
        return False
    from greenworker.celery_compat.config.settings import is_for_prefork  # imports Celery

    return is_for_prefork(settings, celery)


def import_ahead(app: App, settings: Settings) -> None:
    """Import the rest of the worker and the broker's drivers. redis-py alone would cost each process 15 MB."""
    for name in LAZY_MODULES:
        import_module(name)
    if uses_django():
        import_module("greenworker.integrations.django.connections")
    try:
        url = settings.broker.url[0]
        if (celery := getattr(app, "celery", None)) is not None:
            from greenworker.celery_compat.config.servers import import_clients  # imports Celery

            url = import_clients(settings, celery)
        package = import_module(f"greenworker.broker.{broker_of(url).driver}")
        if broker_of(url).driver != "kombu":  # whose modules are for different brokers
            for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
                import_module(module.name)
    except Exception as exc:  # signal receivers may yet change the settings. If not, the worker reports the error
        logger.debug("Cannot import the broker's drivers before forking: %r", exc)
