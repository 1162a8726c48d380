"""The App behind Django's tasks. Its tasks, queues and default URLs come from the Django project."""

from __future__ import annotations

import importlib
import logging
import os
import sys
import threading
from dataclasses import replace
from typing import Any, cast

from django.conf import settings as django_settings

from greenworker.app.app import DJANGO_SETTINGS, App
from greenworker.broker.drivers import driver_class_for
from greenworker.django import api
from greenworker.django.database import broker_url_of, check_database
from greenworker.django.embedded import create_embedded_files
from greenworker.django.task import DjangoTask, body_of
from greenworker.settings.model import Settings
from greenworker.settings.urls import broker_of, is_embedded, is_postgresql

logger = logging.getLogger(__name__)

URGENT = 50  # the lowest of Django's priorities that gets a server's highest


class DjangoApp(App):
    """Serves all aliases in ``TASKS`` that have greenworker's backend. They share one broker."""

    def __init__(self, queues: frozenset[str], database: str | None = None, **options: Any) -> None:
        """``queues`` are those that the aliases list. The other arguments are their ``OPTIONS``."""
        self._database = database
        if database is not None:
            check_database(database, options)
        package = os.environ.get(DJANGO_SETTINGS, "django").partition(".")[0]
        super().__init__(package, router=self._route, set_as_current=False, **options)
        self._defining_file = getattr(sys.modules.get(package), "__file__", None)  # see app/project.py
        self._queues = queues
        self._warned = False
        self._files_lock = threading.Lock()
        self._has_files = False
        self.autodiscover_tasks()

    def begin_worker(self, settings: Settings) -> Settings:
        self._has_files = True  # the worker creates them
        return super().begin_worker(settings)

    def ensure_files(self) -> None:
        """Call ``create_embedded_files`` unless that has been done."""
        if self._has_files:
            return
        with self._files_lock:
            if not self._has_files:
                create_embedded_files(self)
                self._has_files = True

    def _completed(self, settings: Settings) -> Settings:
        """Consume the project's queues, and keep results in a broker that can, unless the settings say otherwise."""
        if self._database is not None:
            self._broker = broker_url_of(self._database)
        settings = super()._completed(settings)
        if settings.origin("worker", "queues").is_default:
            queues = self._queues.union(task.queue for task in self.tasks.values() if task.queue)
            settings = replace(settings, worker=replace(settings.worker, queues=tuple(sorted(queues))))
        url, is_unset = settings.broker.url[0], settings.origin("results", "url").is_default and not self._results_url
        if is_unset and settings.results.url is None and broker_of(url).stores_results:
            settings = replace(settings, results=replace(settings.results, url=url))
        return settings

    def joined_database(self) -> str | None:
        """Return the alias of the database that is the broker, unless the operator has set another broker."""
        return self._database if self.settings.origin("broker", "url").is_default else None

    def add(self, definition: Any) -> None:
        """Register one of Django's tasks, unless it is a variant (``using``) of a known one."""
        name = definition.module_path
        if name not in self.tasks:
            decorator = self.task(name=name, base=DjangoTask, bind=True, typing=False, queue=definition.queue_name)
            cast(DjangoTask, decorator(body_of(definition))).definition = definition

    def import_tasks(self) -> None:
        """Import the installed apps' ``tasks`` modules and the URLconf, since views may define tasks too."""
        super().import_tasks()
        if urlconf := getattr(django_settings, "ROOT_URLCONF", None):
            importlib.import_module(urlconf)
        # Tasks of other backends have not registered themselves, but ``using(backend=...)`` may send them here.
        for module in list(sys.modules.values()):
            for value in list(getattr(module, "__dict__", {}).values()):
                if issubclass(type(value), api.base.Task):  # isinstance would evaluate lazy objects
                    self.add(value)

    def _route(self, name: str, *call: Any) -> dict[str, Any] | None:
        """Give a task its own priority, also when beat or ``greenworker call`` sends it."""
        task = self.tasks.find(name)
        return {"priority": self.priority_of(task.definition)} if isinstance(task, DjangoTask) else None

    def priority_of(self, definition: Any) -> int:
        """Return the broker's priority for a task. Django's go from -100 to 100; others get four levels."""
        priority, urls = int(definition.priority), self.settings.broker.url
        if is_embedded(urls) or is_postgresql(urls[0]):
            return priority - int(api.base.TASK_MIN_PRIORITY)
        level = 3 * sum(priority >= least for least in (0, 1, URGENT))
        if driver_class_for(urls[0]).has_priority_lists(urls[0]):
            return 9 - level  # 0 comes first there
        queue = self.queue_spec(definition.queue_name)
        if priority and queue.type == "classic" and queue.max_priority is None and not self._warned:
            self._warned = True
            logger.warning(
                "The priority of task %s has no effect: its queue needs max_priority = 9 in [queue %s]",
                definition.module_path,
                queue.name,
            )
        return level
