"""Runs one worker process for ``greenworker worker``."""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import resource
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import greenworker
from greenworker.app.app import App
from greenworker.app.remote.purge import Purge
from greenworker.app.task_sections import has_history
from greenworker.base import patterns
from greenworker.base.last_steps import last_steps
from greenworker.base.units import format_duration
from greenworker.broker.delivery import QueueSpec
from greenworker.celery_compat.import_hook import replace_build_tracer
from greenworker.cli.celery_flags import ignored_flags
from greenworker.cli.celery_variables import APPLY_VARIABLE
from greenworker.cli.concurrency_check import check_auto_concurrency
from greenworker.cli.detach import DETACHED_VARIABLE, close_report, detached_output, finish_detaching, report_loaded
from greenworker.cli.output import announce
from greenworker.cli.pool_choice import GREEN_POOL, NATIVE_POOL, POOL_VARIABLE, expects_celery
from greenworker.cli.process import (
    STARTED_VARIABLE,
    Invocation,
    node_path,
    pid_file,
    prepare,
    set_up_logging,
    switch_log_file,
)
from greenworker.cli.program_name import load_as_celery
from greenworker.cli.project import (
    app_config_file,
    app_name,
    declared_before_signals,
    default_queue_warnings,
    import_included,
    load_project,
    log_own_info,
    needs_celery_variables,
    project_steps,
    start_notes,
    with_app_config_file,
)
from greenworker.cli.version_check import check_private_names
from greenworker.consumer.control import NameTakenError
from greenworker.errors import EXIT_OK, EXIT_SOFTWARE, AppError, GreenworkerError, SettingsError, StateFolderError
from greenworker.execution.isolation.modes import Declared, Modes
from greenworker.green.backends import get_backend, is_patched
from greenworker.green.other_patches import refuse_other_patches
from greenworker.green.patching import PatchFinding, blocking_drivers, check, prepared_pool
from greenworker.green.unpatching import is_patched_by_project
from greenworker.integrations.registry import registry
from greenworker.integrations.socketio import socketio_warnings
from greenworker.service.handover import CRASHED_VARIABLE, HANDOVER_VARIABLE, Handover
from greenworker.service.ipc import FAMILY_VARIABLE, TEMPLATE_VARIABLES, WorkerIdentity
from greenworker.service.log_routes import spare_handled, stop_sparing_handled
from greenworker.service.logs import name_log_lines, use_native_handler_locks
from greenworker.settings import Settings
from greenworker.settings.baseline import has_native_pool
from greenworker.settings.command_line import ExtraArguments, settings_from, settings_warnings
from greenworker.settings.early import WORKER_NAME_VARIABLE, is_supervised
from greenworker.settings.ini import CONFIG_VARIABLE, read_files, read_ini
from greenworker.settings.model import SettingsWarning
from greenworker.settings.secrets import mask, mask_url
from greenworker.settings.state import check_broker_directory, for_current_user
from greenworker.worker.autoreload import RELOAD_POLL_INTERVAL, watch_tree
from greenworker.worker.beat.check import check_beat_later
from greenworker.worker.controller import WorkController
from greenworker.worker.failure_keeper import describe_keeping
from greenworker.worker.hub import reason_for_no_hub
from greenworker.worker.process.assembly import build_worker, check_database_sharing, start_reporting
from greenworker.worker.process.last_threads import join_last_threads
from greenworker.worker.process.node_name import NodeName
from greenworker.worker.steps import check_steps

if TYPE_CHECKING:
    from greenworker.cli.preload import Preload
    from greenworker.service.template_link import TemplateLink

logger = logging.getLogger(__name__)

# As in the systemd unit. A much higher limit slows down programs that close every possible descriptor.
OPEN_FILES = 65_536
FILES_PER_SLOT = 2  # for tasks that hold a connection or two


class LoadedProject(NamedTuple):
    """The imported app, and the warnings about its objects, which cannot be found once a fork has frozen them.

    In a fork of a worker's template, ``begun`` has the settings from ``begin_worker``, and ``link`` leads there.
    """

    app: App
    warnings: Sequence[str] = ()
    is_fork: bool = False
    begun: Settings | None = None
    link: TemplateLink | None = None


class WrongPoolError(Exception):
    """The import has shown that the worker needs another pool. ``environ`` is for its next start."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self.environ = environ


class Forked(BaseException):
    """Unwinds a new fork of a template to where a worker gets its identity, which is in ``environ``."""

    def __init__(self, project: LoadedProject, environ: Mapping[str, str]) -> None:
        self.project = project
        self.environ = environ


def run(namespace: argparse.Namespace) -> int:
    """Run the worker until it is stopped, and return the exit code."""
    namespace.had_wrong_pool = bool(os.environ.pop(POOL_VARIABLE, None))  # a later restart may load other tasks
    invocation = Invocation.current()
    settings = settings_from(namespace)
    prepare(namespace)
    if invocation.is_preflight:
        _run_preflight(namespace, _own_settings(settings, namespace))
        return EXIT_OK
    last_steps.reserve()
    try:
        return _run_node(namespace, settings, invocation, None)
    except Forked as forked:
        project, environ = forked.project, forked.environ
    return _run_fork(namespace, settings, invocation, project, environ)


def _run_fork(
    namespace: argparse.Namespace,
    settings: Settings,
    invocation: Invocation,
    project: LoadedProject,
    environ: Mapping[str, str],
) -> int:
    from greenworker.worker.process.template import ForkExit  # lazy: a single process needs no template

    fork_exit = ForkExit()
    last_steps.reserve()  # again, because a fork drops the template's exit handlers
    for each in os.environ, invocation.environ:
        each.pop(HANDOVER_VARIABLE, None)
        each.pop(STARTED_VARIABLE, None)
        each.update(environ)
    os.environ[DETACHED_VARIABLE] = invocation.environ.get(DETACHED_VARIABLE, "")
    project.app.after_fork()
    try:
        fork_exit.code = _run_node(namespace, settings, invocation, project)
    except Forked as forked:  # it has become the template of its worker
        project, environ = forked.project, forked.environ
    except SystemExit as exc:  # which is how a template ends
        fork_exit.code = exc.code if isinstance(exc.code, int) else EXIT_SOFTWARE
        raise
    except BaseException as exc:
        fork_exit.code = getattr(exc, "exit_code", EXIT_SOFTWARE)
        raise
    else:
        return fork_exit.code
    return _run_fork(namespace, settings, invocation, project, environ)


def _own_settings(settings: Settings, namespace: argparse.Namespace) -> Settings:
    """Return the settings of the worker that the supervisor has named, if any. Raise SettingsError if it has none."""
    name = os.environ.get(WORKER_NAME_VARIABLE, "") if is_supervised(os.environ) else ""
    if settings.worker.only and not settings.by_worker:
        raise SettingsError(["--only: expected a file with sections [worker NAME], got none: name it with -C"])
    if name and name not in settings.by_worker:
        raise SettingsError([f"expected a section [worker {name}], which has been removed: reload the service"])
    if name:
        settings = settings.by_worker[name]
    settings = replace(settings, worker=replace(settings.worker, pool=prepared_pool()))
    return settings if namespace.uid is None else for_current_user(settings)


def _run_node(
    namespace: argparse.Namespace, settings: Settings, invocation: Invocation, project: LoadedProject | None
) -> int:
    """Take a node name, import the project unless it is given, and run the worker.

    If the supervisor wants a template, become that instead, and raise Forked in each of its forks.
    """
    settings = _own_settings(settings, namespace)
    identity = WorkerIdentity.from_environ(os.environ)
    numbered = identity is not None and not identity.alone
    handover = Handover({} if identity is None else os.environ)
    handover.when_done(lambda: invocation.environ.pop(HANDOVER_VARIABLE, None))  # for a restart in this process
    node_name = NodeName.choose(settings, os.environ, numbered=numbered, handover=handover)
    node_name = node_name.for_project(is_celery=_is_celery(settings, project))
    pid_path = namespace.pidfile if identity is None else None  # otherwise the supervisor writes it
    name_log_lines(settings.worker_name)
    environ: Mapping[str, str]  # for starting again
    templates = _template_requests(settings, _own_descriptors(node_name, identity))
    try:
        with contextlib.ExitStack() as held_pid_file, contextlib.ExitStack() as output:
            held_pid_file.enter_context(pid_file(pid_path and node_path(pid_path, node_name.name)))
            output.enter_context(detached_output(invocation, settings.log.file, node_name.name))
            if project is None:
                project = _import_project(namespace, node_name, invocation)
            else:
                switch_log_file(settings.log, node_name.name)
            if project is None:
                return EXIT_OK
            guessed_name = node_name.name
            node_name = node_name.for_project(is_celery=_is_celery(settings, project))
            if node_name.name != guessed_name:
                held_pid_file.close()
                held_pid_file.enter_context(pid_file(pid_path and node_path(pid_path, node_name.name)))
                switch_log_file(settings.log, node_name.name)
            for variable in TEMPLATE_VARIABLES:
                invocation.environ.pop(variable, None)
            project = _begin_worker(project, node_name, templates, had_wrong_pool=namespace.had_wrong_pool)
            return _run(namespace, node_name, invocation, identity, handover, project=project)
    except NameTakenError as exc:
        # The old name is baked into logging, signals, state and whatever the project derived from it, so start over.
        environ = node_name.after_conflict(exc, os.environ).exec_environ()
    except WrongPoolError as exc:
        environ = exc.environ
    except GreenworkerError:
        raise  # the caller prints its message
    except Exception as exc:  # in a Celery project, Python's own report would become a warning for each line
        logger.critical("The worker crashed: %r", exc, exc_info=True)
        return EXIT_SOFTWARE
    invocation.reexec(environ)
    return EXIT_OK


def _is_celery(settings: Settings, project: LoadedProject | None) -> bool:
    """Return whether this is a Celery project. Before the import, guess: the pid file and the log need a name."""
    if project is None:
        return expects_celery(settings.worker.app or os.environ.get("CELERY_APP"))
    return project.app.engine is not None


def _template_requests(settings: Settings, own_descriptors: Sequence[int]) -> Preload | None:
    requests = {variable: os.environ.pop(variable) for variable in TEMPLATE_VARIABLES if variable in os.environ}
    if not requests:
        return None
    from greenworker.cli.preload import Preload  # lazy: a single process needs no template

    return Preload(settings, requests, own_descriptors)


def _import_project(namespace: argparse.Namespace, node_name: NodeName, invocation: Invocation) -> LoadedProject | None:
    """Set up logging and import the project. Return None if a signal has cancelled a restart that this needed."""
    settings = node_name.settings
    backend = get_backend(settings.worker.pool)
    set_up_logging(settings.log, backend, node_name.name)
    spare_handled()
    try:
        app = _load(settings, namespace.extra)
    except AppError as exc:
        # On the first start, the app name itself may be wrong
        if not (settings.worker.reload and invocation.is_reexec):
            raise
        _wait_for_change(invocation.cwd, exc)
        invocation.reexec(node_name.exec_environ())
        return None
    if (file := app_config_file(app, namespace)) is not None:
        if is_supervised(invocation.environ) and _has_http_settings(file):
            logger.warning("The supervisor has not read %s, so it ignores [http] there: name the file with -C", file)
        # The file may set the pool, logging and other things that must be known before the app is imported.
        # It may also make this process a supervisor, which must not hold on to the name of its worker.
        kept_name = node_name.exec_environ() if is_supervised(invocation.environ) else {}
        invocation.reexec({**kept_name, CONFIG_VARIABLE: file})
        return None
    if needs_celery_variables(app, "worker"):
        invocation.reexec({**node_name.exec_environ(), APPLY_VARIABLE: "yes"})
        return None
    use_native_handler_locks(backend)
    return LoadedProject(app)


def _begin_worker(
    project: LoadedProject, node_name: NodeName, preload: Preload | None, *, had_wrong_pool: bool
) -> LoadedProject:
    """Return the project with its worker's settings, unless this process becomes a template before or after that."""
    app = project.app
    app.own_node_name = node_name.own_name
    if project.begun is not None and project.link is not None:
        return project._replace(begun=app.continue_worker(project.begun, node_name.settings.worker.name, project.link))
    if preload is not None:
        project = project._replace(warnings=project.warnings or socketio_warnings())
        if fork := preload.serve_import(app):
            raise Forked(project._replace(is_fork=True), fork.environ)

    def start_again_with(pool: str | None) -> None:
        if pool is not None:
            requests = {} if preload is None else preload.exec_environ()
            raise WrongPoolError({**node_name.exec_environ(), **requests, POOL_VARIABLE: pool})

    # Choose the pool before Celery's startup signals, or their receivers would run twice.
    declared = declared_before_signals(app, node_name.settings)
    if declared is not None:
        may_unpatch = not (had_wrong_pool or _awaits_tasks(declared))
        start_again_with(_better_pool(declared, may_unpatch=may_unpatch))
    project = project._replace(begun=app.begin_worker(node_name.settings))
    stop_sparing_handled()
    log_own_info(app)
    check_auto_concurrency(app.settings, app)
    # A receiver may have added a green task, for which there is no other way.
    start_again_with(_better_pool(Declared.by(app), may_unpatch=declared is None and not had_wrong_pool))
    if preload is not None and (fork := preload.serve_worker(app)):
        raise Forked(project._replace(is_fork=True, link=fork.link), fork.environ)
    return project


def _awaits_tasks(declared: Declared) -> bool:
    """Return whether a ``[task PATTERN]`` matches no task yet. A receiver of a startup signal may import one."""
    return not all(patterns.matching(declared.isolations, pattern) for pattern in declared.settings.tasks)


def _better_pool(declared: Declared, *, may_unpatch: bool) -> str | None:
    """Return the pool with which to start again, if any. See ``pool_choice``."""
    settings = declared.settings
    modes = Modes(declared)
    if not settings.origin("worker", "pool").is_default:
        if settings.worker.pool == prepared_pool():
            return None
        origin = settings.origin("worker", "pool")
        logger.info("Importing the project again, for the pool %s (%s)", settings.worker.pool, origin)
        return settings.worker.pool
    if settings.worker.pool == NATIVE_POOL:
        if not (modes.has_green_tasks or is_patched()):
            return None
        reason = "some tasks run green" if modes.has_green_tasks else "the project monkey-patches"
        logger.info("Importing the project again, with green threads, because %s", reason)
        return GREEN_POOL
    if modes.has_green_tasks or not may_unpatch or is_patched_by_project():
        return None
    logger.info("Importing the project again, without monkey-patching, because no task runs green")
    return NATIVE_POOL


def _own_descriptors(node_name: NodeName, identity: WorkerIdentity | None) -> list[int]:
    """Return the descriptors that a fork of this worker must close."""
    descriptors = node_name.lock, None if identity is None else identity.descriptor
    return [each for each in descriptors if each is not None]


def _run(
    namespace: argparse.Namespace,
    node_name: NodeName,
    invocation: Invocation,
    identity: WorkerIdentity | None,
    handover: Handover,
    *,
    project: LoadedProject,
) -> int:
    app = project.app
    settings = project.begun
    assert settings is not None
    check_broker_directory(settings)
    check_database_sharing(settings)
    check_private_names(settings)
    if identity is not None:  # only now, because a Celery project may have its own settings
        settings = identity.apportion(settings)
    _report_unpatched(namespace.patch_findings, settings)
    library_warnings = project.warnings or socketio_warnings()  # before the fork server freezes the project's objects
    _raise_open_file_limit(settings.worker.slots.maximum)
    controller = build_worker(
        app,
        settings,
        on_ready=partial(_on_ready, invocation, app),
        spawn_preflight=invocation.spawn_preflight,
        family=None if identity is None else os.environ.get(FAMILY_VARIABLE),
        handover=handover,
        own_descriptors=_own_descriptors(node_name, identity),
        index=0 if identity is None else identity.index,
        is_fork=project.is_fork,
    )
    finish = start_reporting(controller, identity, invocation.environ)
    if not (namespace.quiet or (settings.worker.processes is not None and STARTED_VARIABLE in invocation.environ)):
        announce(banner(controller))
    if namespace.purge and STARTED_VARIABLE not in invocation.environ:
        _purge(settings, controller.queues.values())
    invocation.environ[STARTED_VARIABLE] = "yes"
    invocation.environ.pop(CRASHED_VARIABLE, None)  # from here on, a restart in this process is a deploy
    for text in (
        *(f"{flag} has no effect here: {reason}" for flag, reason in ignored_flags(namespace).items()),
        *start_notes(app, app.settings),
        *settings_warnings(settings),
        *library_warnings,
        *_service_warnings(app, identity),
        *_unmatched_sections(app, identity),
    ):
        logger.warning("%s", text)
    report_loaded(invocation, settings.log.file)
    exit_code = controller.run()
    finish()
    if controller.restart_wanted and controller.shutdown.is_patient:
        join_last_threads()
    if controller.restart_wanted and not handover.replaced:  # a SIGTERM may have cancelled it meanwhile
        invocation.reexec(node_name.exec_environ())
    return exit_code


def _has_http_settings(file: str) -> bool:
    """Return whether an INI file has settings that only a supervisor uses."""
    documents = [read_ini(source.text or "") for source in read_files([file], {})]
    return any(entry.section == "http" for document in documents for entry in document.entries)


def _service_warnings(app: App, identity: WorkerIdentity | None) -> Iterable[SettingsWarning]:
    """Return the warnings that only one process of a service logs. A supervisor logs those that need no import."""
    if identity is None:
        return [*app.settings.warnings, *default_queue_warnings(app)]
    return default_queue_warnings(app) if identity.index == 0 else ()


def _unmatched_sections(app: App, identity: WorkerIdentity | None) -> Iterable[str]:
    is_first_process = identity is None or identity.index == 0
    if not (is_first_process and (app.settings.tasks or app.settings.limits)):
        return ()
    from greenworker.cli.section_warnings import unmatched_sections  # imported lazily: most workers have no sections

    return unmatched_sections(app)


def _run_preflight(namespace: argparse.Namespace, settings: Settings) -> None:
    """Run the startup checks that cannot affect a running worker. Raise any error that would prevent a start."""
    app = _load(settings, namespace.extra)
    settings = app.use_settings(with_app_config_file(settings, app, namespace))
    check_steps(settings, app, project_steps(app))
    check_auto_concurrency(settings, app)
    check_database_sharing(settings)
    check_private_names(settings)
    check((*namespace.patch_findings, *blocking_drivers(settings.worker.pool)), settings.worker.strict)


def _load(settings: Settings, extra: ExtraArguments) -> App:
    """Load ``[worker] app`` and import ``[worker] include``. Raise SettingsError or AppError on failure."""
    if settings.worker.lazy_ca_certificates and not has_native_pool(settings):
        registry.install("certificates", get_backend(settings.worker.pool))
    if settings.worker.reuse_connections:
        registry.reuse_connections(settings.worker.pool)
    replace_build_tracer()
    refuse_other_patches(prepared_pool())
    app = load_as_celery(settings, lambda: load_project(app_name(settings), extra))
    import_included(settings)
    return app


def _purge(settings: Settings, queues: Iterable[QueueSpec]) -> None:
    """Delete the messages in ``queues`` on the broker. Raise BrokerError on failure."""
    try:
        purge = Purge(settings, tuple(queues))
    except StateFolderError:
        return  # the embedded broker's file does not exist yet; startup reports any other problem
    try:
        for location, deleted in purge.purge_broker().items():
            logger.warning("--purge: deleted %d message(s) from %s", deleted, location)
        for note in purge.notes:
            logger.warning("--purge: %s", note)
    finally:
        purge.close()


def _wait_for_change(directory: str, error: AppError) -> None:
    """Wait until a Python file in ``directory`` changes, after a restart that failed to import the app.

    Autoreload tested the import before restarting, so the project must have changed again since. Raise ``error`` if the
    directory cannot be watched.
    """
    try:
        changes = watch_tree(directory)
        logger.error("%s\nThe worker will start when a Python file under %s changes.", error, directory)
        while not next(changes):
            time.sleep(RELOAD_POLL_INTERVAL)
    except (OSError, RuntimeError):
        raise error from None


def _raise_open_file_limit(slots: int) -> None:
    """Raise the open file limit as far as allowed: a shell's default of 1,024 is used up by a thousand connections.

    Log a warning if it is still too low for ``slots`` concurrent tasks.
    """
    needed = FILES_PER_SLOT * slots
    limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError):  # a sandbox may forbid it
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(limit, min(hard_limit, max(OPEN_FILES, needed))), hard_limit))
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit < needed:
        logger.warning(
            "The open file limit of %d may be too low for %d concurrent tasks: raise the hard limit "
            "(ulimit -Hn, or LimitNOFILE in a systemd unit)",
            limit,
            slots,
        )


def _report_unpatched(patch_findings: Iterable[PatchFinding], settings: Settings) -> None:
    """Log anything that may block the event loop. With ``[worker] strict``, raise PatchError instead."""
    findings = (*patch_findings, *blocking_drivers(settings.worker.pool))
    check(findings, settings.worker.strict)
    for finding in findings:
        logger.warning("Incompatible with green threads: %s", finding)


def banner(controller: WorkController) -> str:
    """Return the worker's startup banner."""
    settings, app = controller.settings, controller.app
    bounds = settings.worker.autoscale
    slots = f"{bounds.minimum} to {bounds.maximum}" if bounds else str(controller.pool.size)
    reason = reason_for_no_hub(controller.capabilities.green, settings.broker.url[0])
    loop = (
        f"synloop ({reason})" if reason else "asynloop (kombu's hub: the pool is not green and the broker supports it)"
    )
    rows = {
        "app": f"{app.name}, {app.tasks.own_count()} tasks",
        "pool": f"{settings.worker.pool}, {slots} slots",
        "broker": ", ".join(mask_url(url) for url in settings.broker.url),
        "results": mask(settings.results.url) or "none",
        "queues": ", ".join(_queue(queue) for queue in controller.queues.values()),
        "failed": describe_keeping(settings),
        "loop": loop,
    }
    if has_history(settings):
        extent = f"for {format_duration(settings.task.history)}" if settings.task.history else "for some tasks"
        rows["history"] = f"runs are kept {extent}, with their arguments ([task] history)"
    if (children := controller.isolation.describe()) is not None:
        rows["children"] = children
    lines = [f"greenworker {greenworker.__version__} {controller.hostname}"]
    lines += [f"  {name:<8} {value}" for name, value in rows.items()]
    if any(len(each) > 1 for each in (settings.tasks, settings.limits, settings.routes, settings.hosts)):
        from greenworker.cli.inherited import MAX_LINES, inherited_values  # lazy: most workers have few sections

        lines += [f"  inherits {line}" for line in inherited_values(app, limit=MAX_LINES)]
    return "\n".join(lines)


def _queue(queue: QueueSpec) -> str:
    return queue.name if queue.type == "classic" else f"{queue.name} ({queue.type})"


def _on_ready(invocation: Invocation, app: App, hostname: str) -> None:
    check_beat_later(app)
    if app.settings.worker_name:  # another may yet fail to start, so it is for the supervisor to say
        close_report(invocation)
    else:
        finish_detaching(invocation)
    announce(f"{hostname} ready")
