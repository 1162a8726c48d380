"""Decides whether a process becomes a template, and imports for it what each of its forks would otherwise import."""

from __future__ import annotations

import logging
import os
import pkgutil
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import Any

from greenworker.app.app import App
from greenworker.execution.middleware.start_context import StartContext
from greenworker.green.backends import get_backend
from greenworker.integrations.django.release import uses_django
from greenworker.integrations.forking import close_idle_connections
from greenworker.integrations.registry import registry
from greenworker.service.ipc import IMPORT_TEMPLATE_VARIABLE, TEMPLATE_EXIT_TIMEOUT, WORKER_TEMPLATE_VARIABLE
from greenworker.service.template_link import ParentDuties
from greenworker.settings import Settings
from greenworker.settings.shutdown import unattended_timeout
from greenworker.settings.urls import broker_of
from greenworker.worker.controller import freeze_and_trim_memory
from greenworker.worker.process.fork_hazards import ForkHazards
from greenworker.worker.process.template import Fork, Template, TemplateRequest

logger = logging.getLogger(__name__)

# Imported on demand elsewhere, because a single process may do without them
LAZY_MODULES = (
    "greenworker.execution.scheduling.gates.child",
    "greenworker.worker.child",
)
LAZY_CELERY_MODULES = ("celery.app.events", "greenworker.celery_compat.config.report")
SERVER_DELAY = 2.0  # seconds after worker_ready, whose receivers often leave it to a thread to open the port


class Preload:
    """Answers the supervisor's requests for templates. Create it before running the project's code."""

    def __init__(self, settings: Settings, requests: Mapping[str, str], own_descriptors: Sequence[int]) -> None:
        """``requests`` are environment variables. A template closes ``own_descriptors``."""
        self._settings = settings
        self._backend = get_backend(settings.worker.pool)
        self._requests = {variable: TemplateRequest(text) for variable, text in requests.items()}
        self._own_descriptors = own_descriptors
        self._hazards = ForkHazards(self._backend)
        self._has_declined = False

    def serve_import(self, app: App) -> Fork | None:
        """Become the template of the import and return in its forks, or return None. See ``Template.run``."""
        return self._serve(IMPORT_TEMPLATE_VARIABLE, app, lambda: None)

    def serve_worker(self, app: App) -> Fork | None:
        """Like ``serve_import``, after ``begin_worker``."""
        return self._serve(WORKER_TEMPLATE_VARIABLE, app, lambda: ProbeCheck(app, self._hazards))

    def exec_environ(self) -> dict[str, str]:
        """Return the variables that leave the unanswered requests to the program that replaces this one."""
        for request in self._requests.values():
            os.set_inheritable(request.descriptor, True)
        return {variable: request.text for variable, request in self._requests.items()}

    def _serve(self, variable: str, app: App, get_duties: Callable[[], ParentDuties | None]) -> Fork | None:
        request = self._requests.pop(variable, None)
        if request is None:
            return None
        if self._has_declined or not (_wants_preload(app, self._settings) and self._is_safe(app)):
            self._has_declined = True
            request.decline()
            return None
        exit_timeout: float = TEMPLATE_EXIT_TIMEOUT
        if hasattr(app, "celery"):  # whose worker waits for the project's receivers and threads
            exit_timeout += unattended_timeout(self._settings)
        template = Template(request, self._backend, get_duties(), exit_timeout)
        StartContext.survey_for_template()
        freeze_and_trim_memory()
        return template.run([*self._own_descriptors, *(each.descriptor for each in self._requests.values())])

    def _is_safe(self, app: App) -> bool:
        _import_ahead(app, self._settings)
        app.close()  # its connections reopen on demand
        try:
            close_idle_connections()
            breaking, shared = self._hazards.find()
        except Exception as exc:  # the project's drivers can raise anything
            breaking, shared = [f"something that cannot be closed or inspected ({exc!r})"], []
        if breaking and self._settings.worker.preload is None:
            logger.warning(
                "Not preloading, so each worker process imports the project, sends all worker signals and uses more "
                "memory. The import leaves what would break in a fork: %s. Create that on first use or in "
                "worker_process_init, or decide with [worker] preload",
                "; ".join(breaking),
            )
            return False
        if breaking:
            logger.warning("Preloading, as [worker] preload insists, although this may break: %s", "; ".join(breaking))
        if shared:
            logger.info(
                "As in prefork, the worker processes do not get their own copy of: %s. If tasks need one, create it "
                "in worker_process_init, or set [worker] preload = no",
                "; ".join(shared),
            )
        return True


class ProbeCheck(ParentDuties):
    """The app's duties, and a warning if a server in the template may depend on code that only runs in the forks."""

    def __init__(self, app: App, hazards: ForkHazards) -> None:
        self._duties = app.begin_template()
        self._hazards = hazards
        self._in_forks = _left_to_forks(app)

    def ready(self) -> Any:
        result = self._duties.ready()
        if self._in_forks:
            timer = threading.Timer(SERVER_DELAY, self._warn)
            timer.daemon = True
            timer.start()
        return result

    def shutdown(self) -> None:
        self._duties.shutdown()

    def _warn(self) -> None:
        for address in self._hazards.servers():
            logger.warning(
                "The project's server on %s runs in the template process. Unlike in prefork, it does not see the "
                "variables that these set in the worker processes: %s. If it is a probe that depends on them, it "
                "fails: run one process, or set [http] listen and probe /livez and /readyz instead",
                address,
                ", ".join(self._in_forks),
            )


def _left_to_forks(app: App) -> list[str]:
    celery = getattr(app, "celery", None)
    if celery is None:
        return []
    from greenworker.celery_compat.parent_signals import left_to_forks  # imports Celery

    return left_to_forks(celery)


def _wants_preload(app: App, settings: Settings) -> bool:
    """Return ``[worker] preload``, or else whether the project was written to be forked after its import."""
    if settings.worker.preload is not None:
        return settings.worker.preload
    celery = getattr(app, "celery", None)
    if celery is None:
        return False
    from greenworker.celery_compat.config.settings import is_for_prefork  # imports Celery

    return is_for_prefork(settings, celery) and celery.conf.get("worker_pool_start_method") != "spawn"


def _import_ahead(app: App, settings: Settings) -> None:
    """Import the rest of the worker and the broker's drivers. redis-py alone would cost each process 15 MB."""
    for name in LAZY_MODULES:
        import_module(name)
    registry.import_hooks()
    if uses_django():
        import_module("greenworker.integrations.django.connections")
    try:
        url = settings.broker.url[0]
        if (celery := getattr(app, "celery", None)) is not None:
            from greenworker.celery_compat.config.servers import import_clients  # imports Celery

            for name in LAZY_CELERY_MODULES:
                import_module(name)
            url = import_clients(settings, celery)
            if "celery.backends.redis" in sys.modules:
                import_module("greenworker.celery_compat.results.redis_chords")
        package = import_module(f"greenworker.broker.{broker_of(url).driver}")
        if broker_of(url).driver != "kombu":  # whose modules are for different brokers
            for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
                import_module(module.name)
    except Exception as exc:  # signal receivers may yet change the settings. If not, the worker reports the error
        logger.debug("Cannot import the broker's drivers before forking: %r", exc)
