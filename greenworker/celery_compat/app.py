"""CeleryApp: the App that wraps a project's ``celery.Celery`` in a worker. The sending side is in ``client``."""

from __future__ import annotations

import logging
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

from celery import signals, states
from celery.app.trace import setup_worker_optimizations

from greenworker.app.periodic import PeriodicTask
from greenworker.base.node_names import node_name
from greenworker.broker.results.store import NullResults
from greenworker.celery_compat.client import CeleryClient
from greenworker.celery_compat.config.queues import project_queues, with_direct_queues
from greenworker.celery_compat.config.settings import apply_overrides, with_project
from greenworker.celery_compat.custom_schedulers import send_beat_init
from greenworker.celery_compat.execution import ENGINE
from greenworker.celery_compat.logs import set_up_project_logging
from greenworker.celery_compat.periodic_tasks import as_section, periodic_tasks
from greenworker.celery_compat.publishing import install_producers
from greenworker.celery_compat.results.backends import OUTAGE_TIMEOUT
from greenworker.celery_compat.results.store import CeleryResults, check_own_backend, share_backend
from greenworker.celery_compat.signals import WorkerSignals
from greenworker.celery_compat.speedups import speed_up_settings
from greenworker.celery_compat.tasks import wrap_task
from greenworker.celery_compat.time_limits import ignore_time_limits
from greenworker.celery_compat.versions import reason_for_fallback
from greenworker.integrations.apm import connect_new_relic
from greenworker.service.template_link import ParentDuties, TemplateLink
from greenworker.settings.model import Settings
from greenworker.settings.named import PeriodicSettings
from greenworker.signals import worker_process_init

logger = logging.getLogger(__name__)

STORE_REVOKED_TIMEOUT = 5.0  # seconds to store a REVOKED state; it is stored again when the message arrives
# Seconds for the worker that holds a revoked message to store it first. Only that one knows its name and arguments.
HOLDER_DELAY = 2.0
UNSTARTED = frozenset({states.PENDING, states.RECEIVED, states.RETRY, states.REJECTED})


class CeleryApp(CeleryClient):
    """An App whose tasks, queues, schedules and settings come from ``celery``."""

    engine = ENGINE

    def __init__(self, celery: Any, name: str) -> None:
        super().__init__(celery, name)
        self._revoke_writer = ThreadPoolExecutor(1, "revoked")  # the thread starts on first use
        self._node_names: list[str] = []  # those whose direct queues a worker consumes

    @property
    def results(self) -> CeleryResults:
        return self._resources.access(lambda: CeleryResults(self.celery))

    @property
    def result_store(self) -> NullResults:
        """None is needed: Celery's tracer and Request store the results, and the fast path has ``results_writer``."""
        return NullResults()

    def import_tasks(self) -> None:
        """Import all task modules, as Celery's worker does. Import errors propagate."""
        self.celery.loader.init_worker()

    def after_fork(self) -> None:
        """See Client.after_fork. Celery caches the names of its reply queues."""
        super().after_fork()
        vars(self.celery).pop("oid", None)
        self.celery._local = threading.local()

    def use_settings(self, settings: Settings) -> Settings:
        """See App.use_settings. Tasks are registered here because their options depend on the settings."""
        apply_overrides(settings, self.celery)
        settings = with_project(settings, self.celery)
        settings = super().use_settings(with_direct_queues(settings, self.celery, self._node_names))
        if self.hostname and reason_for_fallback():  # commands only read results, and report errors themselves
            check_own_backend(self.celery)
        else:
            share_backend(self.celery, settings.results.connections)
        self.engine = replace(self.engine, cold_delay=float(self.celery.conf.get("worker_soft_shutdown_timeout") or 0))
        self.register_tasks()
        return settings

    def register_tasks(self) -> None:
        """Register any tasks of the project that are not registered yet. Raise AppError for an unsupported one."""
        for name, task in self.celery.tasks.items():
            if self.tasks.find(name) is None:
                self.tasks.register(wrap_task(self, name, task))
        ignore_time_limits(self)

    def begin_worker(self, settings: Settings) -> Settings:
        """See App.begin_worker. Also start sending Celery's signals, in the same order as Celery's worker."""
        self._take_name(settings.worker.name)
        worker_signals = self._signals = WorkerSignals(self, self.hostname, self.register_tasks)
        worker_signals.begin(settings)  # receivers may change the project's settings
        settings = self.use_settings(settings)
        setup_worker_optimizations(self.celery, self.hostname)
        worker_signals.connect(settings)
        FlaskTaskContexts().connect()
        install_producers(self)
        if not reason_for_fallback():
            speed_up_settings(self.celery)
        connect_new_relic()
        return settings

    def _take_name(self, template: str) -> None:
        """An earlier start may have had the node's own name, so tasks may wait in that one's direct queue too."""
        self.hostname = node_name(template, socket.gethostname())
        self._node_names = [self.hostname, self.own_node_name or self.hostname]

    def saved_revokes(self) -> list[str]:
        settings = self.settings
        if settings.worker.statedb is None:
            return []
        from greenworker.celery_compat.statedb import saved_revokes  # few projects have the file

        origin = settings.origin("worker", "name")
        had_default_name = origin.is_default or origin.where == f"[worker {settings.worker_name}]"
        writer = f"celery@{socket.gethostname()}" if had_default_name else self.hostname
        return saved_revokes(settings.worker.statedb, writer, settings.cluster.revoke_expires)

    def saved_periodic_runs(self) -> Mapping[str, datetime]:
        from greenworker.celery_compat.schedule_file import last_runs  # only beat needs it, and only for new entries

        return last_runs(Path(self.settings.beat.schedule_file or self.celery.conf.beat_schedule_filename))

    def before_children(self) -> None:
        self._signals.before_children()

    def begin_template(self) -> ParentDuties:
        return self._signals.begin_template()

    def continue_worker(self, settings: Settings, name: str, link: TemplateLink) -> Settings:
        template_names = self._node_names
        self._take_name(name)
        settings = replace(settings, worker=replace(settings.worker, name=name))
        settings = super().use_settings(with_direct_queues(settings, self.celery, self._node_names, template_names))
        if not reason_for_fallback():
            share_backend(self.celery, settings.results.connections)
        setup_worker_optimizations(self.celery, self.hostname)
        self._signals.continue_in_fork(self.hostname, link)
        return settings

    def begin_beat(self) -> None:
        """See App.begin_beat."""
        if not self.hostname:  # a worker has done this
            set_up_project_logging(self.celery, self.settings, has_pool=False)
        self.celery.set_default()  # the current app of beat's threads
        send_beat_init(self)

    def _queues_in_code(self) -> Iterable[object]:
        return project_queues(self.celery)

    def note_revoked(self, ids: Iterable[str]) -> None:
        """See App.note_revoked. Like Celery's worker, store the REVOKED state for tasks that have not started.

        This happens in a background thread, because remote control must not block on the result backend.
        """
        if self.celery.backend.persistent:  # otherwise it is rpc://, which has no reply address for the task
            self._revoke_writer.submit(copy_context().run, self._store_revoked, tuple(ids), time.monotonic())

    def _store_revoked(self, ids: Sequence[str], since: float) -> None:
        OUTAGE_TIMEOUT.set(STORE_REVOKED_TIMEOUT)
        if self.celery.conf.result_extended:
            time.sleep(max(0.0, since + HOLDER_DELAY - time.monotonic()))
        for task_id in ids:
            try:
                if self.celery.backend.get_state(task_id) in UNSTARTED:
                    self.celery.backend.mark_as_revoked(task_id, reason="revoked")
            except Exception as exc:  # the backend's driver can raise anything
                logger.warning("Cannot store the REVOKED state of task %s yet: %s", task_id, exc)

    @property
    def periodic_tasks(self) -> list[PeriodicTask]:
        """The project's current periodic tasks."""
        return periodic_tasks(self)

    @periodic_tasks.setter
    def periodic_tasks(self, tasks: list[PeriodicTask]) -> None:
        """Ignore the empty list that App's constructor assigns."""

    @property
    def periodic_settings(self) -> Mapping[str, PeriodicSettings]:
        """See App.periodic_settings.

        Sections that just repeat a project entry are omitted, so that the project's own code builds those messages.
        """
        sections = self.settings.periodic
        from_project = {
            task.name: as_section(task, self.settings.beat.timezone) for task in self.periodic_tasks if sections
        }
        return {name: section for name, section in sections.items() if section != from_project.get(name)}


class FlaskTaskContexts:
    """Gives each task its own Flask application context if the project has pushed a process-wide one.

    Many projects call ``app.app_context().push()`` in the worker's entry module. That works with Celery's prefork pool,
    which runs tasks sequentially in the thread that imported the project. Concurrent tasks must not share a context:
    Flask-SQLAlchemy keeps one session per context and releases its connection when the context is popped.

    The context is pushed before the project's receivers of task_prerun, and popped after those of task_postrun.
    """

    def __init__(self) -> None:
        self._app: Any = None  # the flask.Flask whose context the project pushed
        self._pushed: dict[str, Any] = {}  # by task id

    def connect(self) -> None:
        """Look for a pushed context at worker startup, after the project's own receivers have run."""
        worker_process_init.connect(self._find_app, weak=False)  # ours, which is sent with every pool

    def _find_app(self, **kwargs: Any) -> None:
        flask = sys.modules.get("flask")
        if flask is not None and flask.has_app_context():
            self._app = flask.current_app._get_current_object()
            signals.task_prerun.connect(self._push, weak=False)
            signals.task_postrun.connect(self._pop, weak=False)
            _reorder(signals.task_prerun, key=lambda receiver: receiver != self._push)

    def _push(self, task_id: str, **kwargs: Any) -> None:
        if not sys.modules["flask"].has_app_context():  # otherwise this task was called by another task
            context = self._app.app_context()
            context.push()
            self._pushed[task_id] = context
            _, last_receiver = signals.task_postrun.receivers[-1]
            if last_receiver != self._pop:  # a module that was imported later has connected one
                _reorder(signals.task_postrun, key=lambda receiver: receiver == self._pop)

    def _pop(self, task_id: str, **kwargs: Any) -> None:
        context = self._pushed.pop(task_id, None)
        if context is not None:
            context.pop()


def _reorder(signal: Any, key: Callable[[Any], bool]) -> None:
    """Move the receivers for which ``key`` is true to the end. Celery calls them in the order of their connection."""
    with signal.lock:
        signal.receivers[:] = sorted(signal.receivers, key=lambda entry: key(entry[1]))
