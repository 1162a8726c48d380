"""The App behind Django's tasks. Its tasks, queues and default URLs come from the Django project."""

from __future__ import annotations

import importlib
import inspect
import logging
import os
import sys
import threading
from dataclasses import replace
from types import MappingProxyType
from typing import Any, cast

from django.conf import settings as django_settings

from greenworker.app.app import DJANGO_SETTINGS, App
from greenworker.app.periodic import new_periodic_task
from greenworker.app.send.routes import configured_route
from greenworker.app.services import limit_store
from greenworker.broker.drivers import driver_class_for
from greenworker.django import api
from greenworker.django.database import broker_url_of, check_database
from greenworker.django.embedded import create_embedded_files
from greenworker.django.options import OPTIONS_ATTRIBUTE
from greenworker.django.task import DjangoTask, body_of
from greenworker.errors import SettingsError
from greenworker.settings.baseline import DJANGO_DEFAULT, has_django_concurrency, has_fixed_concurrency
from greenworker.settings.credentials import NoCredentialsError
from greenworker.settings.model import Settings
from greenworker.settings.urls import broker_of, is_embedded, is_postgresql

logger = logging.getLogger(__name__)

URGENT = 50  # the lowest of Django's priorities that gets a server's highest
ONE_AT_A_TIME = (
    "Tasks run one at a time in each worker process, as with django-tasks-db, because the concurrency is not set. If "
    "their runs may overlap, pass -c 100 or set [worker] concurrency. With -c 1, this message goes away. See "
    "docs/getting-started/django.md"
)


class DjangoApp(App):
    """Serves all aliases in ``TASKS`` that have greenworker's backend. They share one broker."""

    def __init__(self, queues: frozenset[str], database: str | None = None, **options: Any) -> None:
        """``queues`` are those that the aliases list. The other arguments are their ``OPTIONS``."""
        self._database = database
        if database is not None:
            check_database(database, options)
        package = os.environ.get(DJANGO_SETTINGS, "django").partition(".")[0]
        super().__init__(package, router=self._route, set_as_current=False, **options)
        self._locate(getattr(sys.modules.get(package), "__file__", None))  # see app/project.py
        self._queues = queues
        self._warned = False
        self._files_lock = threading.Lock()
        self._broker_with_files: tuple[str, ...] = ()  # the fixtures lend each test another broker
        self.autodiscover_tasks()

    def begin_worker(self, settings: Settings) -> Settings:
        settings = super().begin_worker(settings)
        self._broker_with_files = settings.broker.url  # the worker creates them
        if has_django_concurrency(settings):
            logger.warning(ONE_AT_A_TIME)
        if (settings.worker.processes or 1) > 1:
            self._share_turns(settings)
        return settings

    def _share_turns(self, settings: Settings) -> None:
        """Make the tasks that run one at a time do so across the worker's processes, if a store can count them."""
        tasks = [task for task in self.tasks.values() if task.runs_one_at_a_time and task.max_running is None]
        store = limit_store(settings) if tasks else None
        if store is not None:
            store.close()
            for task in tasks:
                task.max_running = 1

    def use_settings(self, settings: Settings) -> Settings:
        """Also let a ``[beat NAME]`` with a task's name replace or disable the schedule in its code."""
        self.periodic_tasks = [task for task in self.periodic_tasks if task.name not in settings.periodic]
        return super().use_settings(settings)

    def settings_problems(self) -> list[str]:
        """Return the mistakes in the settings. They are not kept, because a test runner may yet change them."""
        try:
            self._load()
        except NoCredentialsError:  # raised only if all else is valid. Commands such as migrate need no broker
            return []
        except SettingsError as exc:
            return list(exc.problems)
        return []

    def ensure_files(self) -> None:
        """Call ``create_embedded_files`` unless that has been done."""
        broker = self.settings.broker.url
        if self._broker_with_files == broker:
            return
        with self._files_lock:
            if self._broker_with_files != broker:
                create_embedded_files(self)
                self._broker_with_files = broker

    def _names_broker(self) -> bool:
        return self._database is not None or super()._names_broker()

    def _completed(self, settings: Settings) -> Settings:
        """Consume the project's queues, and keep results in a broker that can, unless the settings say otherwise."""
        if self._database is not None:
            self._broker = broker_url_of(self._database)
        settings = _with_default_concurrency(super()._completed(settings))
        settings = _with_default_prefetch(settings)
        if settings.origin("worker", "queues").is_default:
            queues = self._queues.union(task.queue for task in self.tasks.values() if task.queue)
            settings = replace(settings, worker=replace(settings.worker, queues=tuple(sorted(queues))))
        url, is_unset = settings.broker.url[0], settings.origin("results", "url").is_default and not self._results_url
        if is_unset and settings.results.url is None and broker_of(url).stores_results:
            settings = replace(settings, results=replace(settings.results, url=url))
        return settings

    def joined_database(self) -> str | None:
        """Return the alias of the database that is the broker, unless the operator or a fixture has set another."""
        if self._database is None or is_embedded(self.settings.broker.url):
            return None
        return self._database if self.settings.origin("broker", "url").is_default else None

    def add(self, definition: Any) -> None:
        """Register one of Django's tasks, unless it is a variant (``using``) of a known one."""
        name = definition.module_path
        if name in self.tasks:
            return
        options = {**getattr(definition.func, OPTIONS_ATTRIBUTE, {}), "queue": definition.queue_name}
        if (schedule := options.pop("schedule", None)) is not None:
            code = inspect.unwrap(definition.func).__code__
            location = f"{code.co_filename}:{code.co_firstlineno}"
            self.periodic_tasks.append(new_periodic_task(self, name, name, schedule, location=location))
        decorator = self.task(name=name, base=DjangoTask, bind=True, typing=False, **options)
        task = cast(DjangoTask, decorator(body_of(definition)))
        task.runs_one_at_a_time = self._is_from_other_package(definition.func)

    def _is_from_other_package(self, function: Any) -> bool:
        """Its authors may count on Django's own workers, which run one task at a time."""
        module = sys.modules.get(function.__module__)
        is_installed = "-packages" in str(getattr(module, "__file__", ""))  # site-packages, or Debian's dist-packages
        return is_installed and function.__module__.partition(".")[0] != self.name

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
        """Give a task its own priority, also when beat or ``greenworker call`` sends it.

        An unknown name goes to one of the project's queues, where a worker reports it, unless the settings route it.
        """
        task = self.tasks.find(name)
        if task is not None:
            return {"priority": self.priority_of(task.definition)} if isinstance(task, DjangoTask) else None
        if configured_route(self.settings.routes, name) or not self.settings.origin("task", "default_queue").is_default:
            return None
        usual = api.base.DEFAULT_TASK_QUEUE_NAME
        return {"queue": usual if usual in self._queues else min(self._queues, default=usual)}

    def priority_of(self, definition: Any) -> int:
        """Return the broker's priority for a task. Django's go from -100 to 100; others get four levels."""
        priority, urls = int(definition.priority), self.settings.broker.url
        if self.order_rule(definition.module_path) is not None:
            return abs(priority)  # any but the default is refused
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


def _with_default_concurrency(settings: Settings) -> Settings:
    """Give each process one slot, unless the operator has chosen more. The tasks were written for such a worker."""
    if has_fixed_concurrency(settings):
        return settings
    worker = replace(settings.worker, concurrency=settings.worker.processes or 1)
    origins = {**settings.origins, ("worker", "concurrency"): DJANGO_DEFAULT}
    return replace(settings, worker=worker, origins=MappingProxyType(origins))


def _with_default_prefetch(settings: Settings) -> Settings:
    """Let a process with one slot hold only the task that it runs, so that idle workers get the others."""
    has_one_slot = settings.worker.slots.maximum <= (settings.worker.processes or 1)
    if not (has_one_slot and settings.origin("worker", "prefetch_multiplier").is_default):
        return settings
    worker = replace(settings.worker, prefetch_multiplier=1.0)
    origins = {**settings.origins, ("worker", "prefetch_multiplier"): DJANGO_DEFAULT}
    return replace(settings, worker=worker, origins=MappingProxyType(origins))
