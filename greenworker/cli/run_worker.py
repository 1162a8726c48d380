"""Runs one worker process in the foreground, for ``greenworker worker``."""

from __future__ import annotations

import argparse
import contextlib
import importlib
import logging
import os
import resource
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, cast

import greenworker
from greenworker.app.app import App
from greenworker.app.remote.purge import Purge
from greenworker.bridge.import_hook import replace_build_tracer
from greenworker.broker.delivery import QueueSpec
from greenworker.cli.celery_flags import without_effect
from greenworker.cli.invocation import BEGUN, Invocation
from greenworker.cli.output import announce
from greenworker.cli.process import log_stream, node_path, pid_file, prepare
from greenworker.cli.project import (
    load_project,
    missed_file,
    own_tasks,
    project_steps,
    start_notes,
    with_missed_file,
)
from greenworker.consumer.control import NameTakenError
from greenworker.errors import EXIT_OK, EXIT_SOFTWARE, AppError, AppImportError, SettingsError, StateFolderError
from greenworker.green.backends import library
from greenworker.green.patching import Audit, blocking_drivers, check
from greenworker.service.ipc import FAMILY, Place
from greenworker.service.logs import lock_handlers_of_the_app, set_up
from greenworker.service.systemd import Service
from greenworker.settings import Settings, mask, mask_url, settings_from
from greenworker.settings.command_line import warnings_of
from greenworker.settings.ini import CONFIG_VARIABLE
from greenworker.worker.autoreload import LOOK_INTERVAL, changes_below
from greenworker.worker.controller import WorkController
from greenworker.worker.hub import why_no_hub
from greenworker.worker.process.node_name import OwnName
from greenworker.worker.steps import STEPS, check_steps

logger = logging.getLogger(__name__)

FILES = 65_536  # as in the systemd unit; with far more, programs that close every possible file take long to start
FILES_PER_SLOT = 2  # for tasks that hold a connection or two


def run(namespace: argparse.Namespace) -> int:
    """Run the worker until it is stopped; returns the exit code."""
    invocation = Invocation.of_this_process()
    settings = settings_from(namespace)
    prepare(namespace)
    if invocation.is_trial:
        _try_out(namespace, settings)
        return EXIT_OK
    place = Place.of_this_process(os.environ)
    own = OwnName.choose(settings, os.environ, numbered=place is not None and not place.alone)
    pid_path = namespace.pidfile if place is None else None  # else it is the supervisor's
    try:
        with pid_file(pid_path and node_path(pid_path, own.name)):
            return _run(namespace, own, invocation, place)
    except NameTakenError as exc:
        other = own.after(exc, os.environ)
    # Log, signals and state have the old name in them, and so has what the project made of it: all begin anew.
    invocation.repeat(other.handed_on())
    return EXIT_OK


def _run(namespace: argparse.Namespace, own: OwnName, invocation: Invocation, place: Place | None) -> int:
    settings = own.settings
    green = library(settings.worker.pool)
    set_up(settings.log, green, cast(Any, log_stream(settings.log.file and node_path(settings.log.file, own.name))))
    for flag, reason in without_effect(namespace).items():
        logger.warning("%s has no effect here: %s", flag, reason)
    if settings.worker.app is None:
        raise _no_app()
    try:
        app = _load(settings.worker.app, settings.worker.include)
    except AppError as exc:
        if not (settings.worker.reload and invocation.repeated):  # at the first start, the app's name may be wrong
            raise
        _wait_for_change(invocation.folder, exc)
        invocation.repeat(own.handed_on())
        return EXIT_OK
    if (file := missed_file(app, namespace)) is not None:
        # It may name the pool, the log and other things that had to be known before the app was imported.
        invocation.repeat({**own.handed_on(), CONFIG_VARIABLE: file})
        return EXIT_OK
    lock_handlers_of_the_app(green)
    settings = app.begin_worker(settings)
    if place is not None:  # now, for a Celery project may have settings of its own
        settings = place.shared_out(settings)
    _report_unpatched(namespace.audit, settings)
    _allow_open_files(settings.worker.slots.maximum)
    family = None if place is None else os.environ.get(FAMILY)
    controller = WorkController(app, settings, STEPS, on_ready=_print_ready, try_anew=invocation.try_out, family=family)
    finish = _begin_reports(controller, place, invocation.environ)
    if not (namespace.quiet or (settings.worker.processes is not None and BEGUN in invocation.environ)):
        announce(banner(controller))
    if namespace.purge and BEGUN not in invocation.environ:
        _purge(settings, controller.queues.values())
    invocation.environ[BEGUN] = "yes"
    for text in (*start_notes(app, app.settings), *warnings_of(settings)):
        logger.warning("%s", text)
    try:
        exit_code = controller.run()
    except OSError:  # the caller would take it for a fault in writing the output
        logger.exception("The worker has ended")
        return EXIT_SOFTWARE
    finish()
    if controller.restart_wanted:
        invocation.repeat(own.handed_on())
    return exit_code


def _begin_reports(controller: WorkController, place: Place | None, environ: Mapping[str, str]) -> Callable[[], None]:
    """Tell the supervisor, or systemd, how the worker is; returns what to call when it has stopped."""
    if place is None:
        service = Service.of_this_process(environ)
        service.follow(controller.report, lambda: controller.loop_watch.looks, controller.library)
        return lambda: None
    inspector = None
    if controller.measures is not None:
        from greenworker.worker.process.inspector import WorkerInspector  # here, for most workers need none

        inspector = WorkerInspector(controller, controller.measures)
    line = place.report(controller.report, controller.end, inspector)
    line.on_worker_exit = lambda: controller.call_soon(controller.recover)
    controller.on_block = line.on_look
    controller.report_now = line.report_now
    return line.report_now


def _try_out(namespace: argparse.Namespace, settings: Settings) -> None:
    """Do what a start does as far as that harms no worker beside this one. Raises what would keep it from starting."""
    if settings.worker.app is None:
        raise _no_app()
    app = _load(settings.worker.app, settings.worker.include)
    settings = app.use_settings(with_missed_file(settings, app, namespace))
    check_steps(settings, app, project_steps(app))
    check((*namespace.audit.findings, *blocking_drivers(settings.worker.pool)), settings.worker.strict)


def _no_app() -> SettingsError:
    return SettingsError(["[worker] app: expected module:attribute such as shop.tasks:app (-A), got nothing"])


def _load(name: str, include: Iterable[str]) -> App:
    """The App of that name, with the tasks of the modules ``include``. Raises AppError."""
    replace_build_tracer()
    app = load_project(name)
    for module in include:
        try:
            importlib.import_module(module)
        except (Exception, SystemExit) as exc:  # raised by the user's code, whatever it is
            problem = f"[worker] include: importing {module} failed: {type(exc).__name__}: {exc}"
            raise AppImportError(problem) from exc
    return app


def _purge(settings: Settings, queues: Iterable[QueueSpec]) -> None:
    """Delete the messages that wait on the broker for ``queues``. Raises BrokerError."""
    try:
        purge = Purge(settings, tuple(queues))
    except StateFolderError:
        return  # no worker has made the embedded broker's file yet; if there is another fault, the start will tell it
    try:
        for place, deleted in purge.purge_broker().items():
            logger.warning("--purge: %d messages deleted that waited in %s", deleted, place)
        for note in purge.notes:
            logger.warning("--purge: %s", note)
    finally:
        purge.close()


def _wait_for_change(folder: str, fault: AppError) -> None:
    """Wait until a Python file in ``folder`` changes, after a restart in which the app could not be imported.

    Autoreload had tried the import before the restart, so the project must have changed once more since. Raises
    ``fault`` if the folder cannot be watched.
    """
    try:
        changes = changes_below(folder)
        logger.error("%s\nThe worker starts when a Python file in %s or below it has changed.", fault, folder)
        while not next(changes):
            time.sleep(LOOK_INTERVAL)
    except (OSError, RuntimeError):
        raise fault from None


def _allow_open_files(slots: int) -> None:
    """Raise the limit of open files, as far as we may: a shell gives 1,024, which a thousand connections use up.

    Logs a warning if it stays too low for tasks in all ``slots``.
    """
    needed = FILES_PER_SLOT * slots
    limit, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError):  # a sandbox may forbid it
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(limit, min(most, max(FILES, needed))), most))
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit < needed:
        logger.warning(
            "This process may open %d files, which can be too few for %d tasks at once: raise the hard limit "
            "(ulimit -Hn, or LimitNOFILE in a systemd unit)",
            *(limit, slots),
        )


def _report_unpatched(audit: Audit, settings: Settings) -> None:
    """Log what may block all tasks. With ``[worker] strict``, raise PatchError instead."""
    findings = (*audit.findings, *blocking_drivers(settings.worker.pool))
    check(findings, settings.worker.strict)
    if audit.early:
        logger.debug("Imported before patching, and patched in place: %s", ", ".join(audit.early))
    for finding in findings:
        logger.warning("Not green: %s", finding)


def banner(controller: WorkController) -> str:
    """The text that a starting worker prints about itself."""
    settings, app = controller.settings, controller.app
    span = settings.worker.autoscale
    slots = f"{span.minimum} to {span.maximum}" if span else str(controller.pool.size)
    reason = why_no_hub(controller.capabilities.green, settings.broker.url[0])
    loop = f"synloop ({reason})" if reason else "asynloop (kombu's hub: the pool is not green and the broker can)"
    rows = {
        "app": f"{app.name}, {own_tasks(app)} tasks",
        "pool": f"{settings.worker.pool}, {slots} slots",
        "broker": ", ".join(mask_url(url) for url in settings.broker.url),
        "results": mask(settings.results.url) or "none",
        "queues": ", ".join(_queue(queue) for queue in controller.queues.values()),
        "loop": loop,
    }
    lines = [f"greenworker {greenworker.__version__} {controller.hostname}"]
    return "\n".join(lines + [f"  {name:<8} {value}" for name, value in rows.items()])


def _queue(queue: QueueSpec) -> str:
    return queue.name if queue.type == "classic" else f"{queue.name} ({queue.type})"


def _print_ready(hostname: str) -> None:
    announce(f"{hostname} ready")
