"""Builds the WorkController of a process that is a worker, with what a worker embedded in a program does without.

That is child processes, shared database connections, and reports to a supervisor or systemd.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import cast

from greenworker.app.app import App
from greenworker.base.gc_threshold import restore_gc_threshold
from greenworker.base.named_pool import AS_IN_CELERY, NAMED_POOL
from greenworker.execution.isolation.children.fork_server import ForkServer
from greenworker.green.patching import call_when_imported
from greenworker.integrations.django.release import uses_django
from greenworker.integrations.registry import ACTIVE, registry
from greenworker.service.handover import Handover
from greenworker.service.ipc import UNATTENDED_VARIABLE, WorkerIdentity
from greenworker.service.systemd import SystemdNotifier
from greenworker.settings import Settings
from greenworker.settings.baseline import switches_as_in_celery
from greenworker.worker.controller import WorkController
from greenworker.worker.process.restart import SpawnPreflight
from greenworker.worker.steps import BEAT_INDEX, STEPS, PoolStep

logger = logging.getLogger(__name__)


def build_worker(
    app: App,
    settings: Settings,
    *,
    on_ready: Callable[[str], None],
    spawn_preflight: SpawnPreflight,
    family: str | None,
    handover: Handover,
    own_descriptors: Iterable[int],
    index: int,
    is_fork: bool,
) -> WorkController:
    """Build the worker. Its children close ``own_descriptors``. For the other arguments, see WorkController."""
    if settings.worker.nice:
        _lower_priority(settings.worker.nice)
    controller = WorkController(
        app,
        settings,
        STEPS,
        on_ready=on_ready,
        spawn_preflight=spawn_preflight,
        family=family,
        handover=handover,
        index=index,
        is_fork=is_fork,
        make_fork_server=partial(_make_fork_server, close=own_descriptors),
    )
    # All this comes after the fork server has started, because children use plain libraries and connections.
    if controller.baseline.is_patched:
        NAMED_POOL.set()
    if switches_as_in_celery(settings):
        AS_IN_CELERY.set()
    if controller.isolation.modes.has_green_tasks and uses_django() and registry.admit("django"):
        _share_django_connections(controller)
    if controller.baseline.pool is not None:
        restore_gc_threshold()
    if controller.baseline.is_prefork or controller.baseline.is_threaded:
        call_when_imported("sqlalchemy", partial(_limit_engines, controller))
    return controller


def _limit_engines(controller: WorkController) -> None:
    baseline = controller.baseline
    is_native = not controller.capabilities.green
    if is_native and baseline.is_threaded and controller.isolation.modes.has_green_tasks:
        registry.install("sqlalchemy_threads")
    if ACTIVE in (registry.states.get("sqlalchemy"), registry.states.get("sqlalchemy_threads")):
        from greenworker.integrations.sqlalchemy.growth import growth  # lazy: only SQLAlchemy's users need it
        from greenworker.integrations.sqlalchemy.refusals import refusal_guard

        refusal_guard.start(controller.isolation.database_times, lambda: controller.timer)
        growth.start(baseline, controller.settings.worker.slots.maximum, controller.backend)


def _lower_priority(nice: int) -> None:
    try:
        os.setpriority(os.PRIO_PROCESS, 0, max(nice, os.getpriority(os.PRIO_PROCESS, 0)))
    except OSError as exc:
        logger.warning("[worker] nice has no effect, because this system refuses setpriority: %s", exc)


def _share_django_connections(controller: WorkController) -> None:
    from greenworker.integrations.django.connections import share_connections  # lazy: only Django projects need it

    settings = controller.settings
    size = max(1, settings.worker.database_connections // (settings.worker.processes or 1))
    database = share_connections(
        controller.backend,
        size,
        controller.isolation.child_connections,
        share=settings.worker.share_database_connections,
        slots=settings.worker.slots.maximum,
        reuse_max=controller.engine.connection_reuse(controller.app),
        baseline=controller.baseline,
        is_explicit=not settings.origin("worker", "database_connections").is_default,
        processes=settings.worker.processes or 1,
        has_sessions=controller.isolation.pool_has_sessions,
    )
    if controller.execution.database_gate is not None:
        controller.execution.database_gate.guard(database)


def check_database_sharing(settings: Settings) -> None:
    """Raise SettingsError if ``share_database_connections`` cannot work for the project's databases."""
    if uses_django():
        from greenworker.integrations.django.connections import check_sharing  # lazy: only Django projects need it

        check_sharing(settings.worker.share_database_connections)


def _make_fork_server(worker: WorkController, close: Iterable[int]) -> ForkServer:
    from greenworker.worker.child import make_fork_server  # lazy: a worker with only green tasks has no children

    return make_fork_server(worker, close, _serve)


def _serve(worker: WorkController, index: int, *descriptors: int) -> None:
    """The main function of a child of the fork server."""
    if index == BEAT_INDEX:
        from greenworker.worker.beat.process import serve_beat  # lazy: few workers run beat

        serve_beat(worker, *descriptors)
    else:
        from greenworker.worker.child import serve_child

        serve_child(worker, index, *descriptors)


def start_reporting(
    controller: WorkController, identity: WorkerIdentity | None, environ: Mapping[str, str]
) -> Callable[[], None]:
    """Start reporting the worker's status to the supervisor or systemd. Return a function to call after it stops."""
    notifier = SystemdNotifier.from_environ(environ)
    if notifier.address or (identity is not None and environ.get(UNATTENDED_VARIABLE)):
        controller.limit_shutdown()  # systemd is asked for more time for as long as the shutdown lasts
    if identity is None:
        notifier.start(controller.report, lambda: controller.loop_watch.responsive, controller.backend)
        return lambda: None
    inspector = None
    if controller.measures is not None:
        # Imported lazily: most workers need no inspector
        from greenworker.worker.process.inspector import WorkerInspector

        inspector = WorkerInspector(controller, controller.measures)
    channel = identity.start_reporting(controller.report, controller.on_supervisor_lost, inspector)
    channel.on_worker_exit = controller.on_worker_exit
    channel.on_activate = controller.on_activate
    channel.on_replaced = controller.on_replaced
    controller.handover.check()  # in case the notification came before this
    cast(PoolStep, controller.blueprint.step(PoolStep.name)).on_sample = channel.on_sample
    controller.report_now = channel.report_now
    return channel.report_now
