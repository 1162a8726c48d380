"""CeleryApp: the App that stands for a project's ``celery.Celery``, for a worker. ``client`` has how it sends."""

from __future__ import annotations

import logging
import socket
import sys
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import replace
from typing import Any

from celery import signals, states
from celery.app.trace import setup_worker_optimizations

from greenworker.app.periodic import PeriodicTask
from greenworker.base import units
from greenworker.bridge.client import CeleryClient
from greenworker.bridge.config.settings import tell_project, with_project
from greenworker.bridge.databases import share_connections
from greenworker.bridge.execution import ENGINE
from greenworker.bridge.results.backends import PATIENCE
from greenworker.bridge.results.store import CeleryResults, share_backend
from greenworker.bridge.schedules import as_section, periodic_tasks
from greenworker.bridge.sending import send_through
from greenworker.bridge.shortcuts import take_shortcuts
from greenworker.bridge.signals import WorkerSignals
from greenworker.bridge.tasks import task_of
from greenworker.settings.model import Settings
from greenworker.settings.named import PeriodicSettings
from greenworker.worker.controller import node_name

logger = logging.getLogger(__name__)

NOTE_TIMEOUT = 5.0  # seconds to store that a task is revoked; it is stored when its message comes, too
UNSTARTED = frozenset({states.PENDING, states.RECEIVED, states.RETRY, states.REJECTED})


class CeleryApp(CeleryClient):
    """Its tasks, queues, schedules and settings are those of ``celery``."""

    engine = replace(ENGINE, acked_timeout=units.HOUR)  # Celery's shutdown waits for them without end

    def __init__(self, celery: Any, name: str) -> None:
        super().__init__(celery, name)
        self._notes = ThreadPoolExecutor(1, "revoked")  # its thread starts with the first note

    def import_tasks(self) -> None:
        """Import all modules with tasks, as Celery's worker does. Raises whatever a module raises."""
        self.celery.loader.init_worker()

    def use_settings(self, settings: Settings) -> Settings:
        """See App.use_settings. The tasks are made now, since their options depend on the settings."""
        tell_project(settings, self.celery)
        settings = super().use_settings(with_project(settings, self.celery))
        share_backend(self.celery, settings.results.connections)
        self.use_results(CeleryResults(self.celery))
        self.register_tasks()
        return settings

    def register_tasks(self) -> None:
        """Register the tasks that the project has by now, and that are not here yet. Raises AppError."""
        for name, task in self.celery.tasks.items():
            if self.tasks.find(name) is None:
                self.tasks.register(task_of(self, name, task))

    def begin_worker(self, settings: Settings) -> Settings:
        """See App.begin_worker. Celery's signals are sent from now on, in the order of its own worker."""
        self.hostname = node_name(settings.worker.name, socket.gethostname())
        sent = WorkerSignals(self, self.hostname, self.register_tasks)
        sent.begin(settings)  # its receivers may change the project's settings
        settings = self.use_settings(settings)
        setup_worker_optimizations(self.celery, self.hostname)
        share_connections(max(1, settings.worker.database_connections // (settings.worker.processes or 1)))
        TaskContexts().connect()
        sent.connect(settings)
        send_through(self)
        take_shortcuts(self.celery)
        return settings

    def note_revoked(self, ids: Iterable[str]) -> None:
        """See App.note_revoked. As Celery's workers, store it soon for those that nobody has started.

        A thread does it, since remote control must not wait for the result backend.
        """
        if self.celery.backend.persistent:  # else it is rpc, which does not know to whom to send it
            self._notes.submit(copy_context().run, self._store_revoked, tuple(ids))

    def _store_revoked(self, ids: Sequence[str]) -> None:
        PATIENCE.set(NOTE_TIMEOUT)
        for task_id in ids:
            try:
                if self.celery.backend.get_state(task_id) in UNSTARTED:
                    self.celery.backend.mark_as_revoked(task_id, reason="revoked")
            except Exception as exc:  # whatever the backend's driver raises
                logger.warning("Task %s is revoked, which cannot be stored yet: %s", task_id, exc)

    @property
    def periodic_tasks(self) -> list[PeriodicTask]:
        """Those of the project, as it has them now."""
        return periodic_tasks(self)

    @periodic_tasks.setter
    def periodic_tasks(self, tasks: list[PeriodicTask]) -> None:
        """Does nothing: App sets an empty list when it is made."""

    @property
    def periodic_settings(self) -> Mapping[str, PeriodicSettings]:
        """See App.periodic_settings. What they say as the project does is left to it, whose own code makes messages."""
        given = self.settings.periodic
        own = {task.name: as_section(task, self.settings.beat.timezone) for task in self.periodic_tasks if given}
        return {name: section for name, section in given.items() if section != own.get(name)}


class TaskContexts:
    """Gives each task a Flask application context of its own, where the project has pushed one for the whole process.

    Many projects do that in the module that the worker is given (``app.app_context().push()``). It serves all tasks of
    Celery's prefork pool, which runs them one after another in the thread that has imported the project. Tasks that run
    at the same time must not share it: Flask-SQLAlchemy has a session for each context, and gives its connection back
    when the context ends.
    """

    def __init__(self) -> None:
        self._app: Any = None  # the flask.Flask whose context the project has pushed
        self._pushed: dict[str, Any] = {}  # by the task's id

    def connect(self) -> None:
        """Begin with the worker: when it is about to start, after all that the project does then."""
        signals.worker_process_init.connect(self._find_app, weak=False)

    def _find_app(self, **others: Any) -> None:
        flask = sys.modules.get("flask")
        if flask is not None and flask.has_app_context():
            self._app = flask.current_app._get_current_object()
            signals.task_prerun.connect(self._push, weak=False)
            signals.task_postrun.connect(self._pop, weak=False)

    def _push(self, task_id: str, **others: Any) -> None:
        if not sys.modules["flask"].has_app_context():  # else another task has called this one
            context = self._app.app_context()
            context.push()
            self._pushed[task_id] = context

    def _pop(self, task_id: str, **others: Any) -> None:
        context = self._pushed.pop(task_id, None)
        if context is not None:
            context.pop()
