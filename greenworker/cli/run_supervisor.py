"""Starts and supervises the worker processes of ``greenworker worker`` with ``[worker] processes``."""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import logging
import os
import socket
from collections.abc import Iterator, Mapping
from functools import partial
from urllib.parse import quote

import greenworker
from greenworker.base.node_names import node_name
from greenworker.cli.celery_flags import ignored_flags
from greenworker.cli.detach import detached_output, finish_detaching, spawn_worker
from greenworker.cli.output import announce
from greenworker.cli.pool_choice import expects_celery
from greenworker.cli.process import STARTED_VARIABLE, Invocation, node_path, pid_file, prepare, set_up_logging
from greenworker.errors import EXIT_OK, StateFolderError, UsageError
from greenworker.green.backends import get_backend
from greenworker.service.logs import log_info_from
from greenworker.service.systemd import SystemdNotifier
from greenworker.settings import Settings
from greenworker.settings.celery_name import name_in_celery
from greenworker.settings.command_line import (
    make_config_files_absolute,
    refuse_flags_for_several_workers,
    settings_from,
)
from greenworker.settings.environment_file import without_variables
from greenworker.settings.state import state_directory
from greenworker.settings.state_files import Purpose, create_files
from greenworker.supervisor.supervisor import Supervisor

logger = logging.getLogger(__name__)

LOCK_FILE = Purpose("supervisor lock", "[worker] state_directory")


def run(namespace: argparse.Namespace) -> int:
    """Run the workers until a signal stops them, and return the exit code."""
    invocation = Invocation.current()
    settings = _read_settings(namespace)
    if invocation.is_preflight:
        return EXIT_OK
    make_config_files_absolute(namespace)  # a reload reads them after --workdir
    prepare(namespace)
    name = own_name = node_name(settings.worker.name, socket.gethostname())
    is_celery = expects_celery(settings.worker.app or os.environ.get("CELERY_APP"))  # it never imports the project
    if is_celery and not settings.by_worker:
        name = name_in_celery(settings, os.environ) or own_name
    with pid_file(namespace.pidfile and node_path(namespace.pidfile, name)), name_locks(settings, own_name):
        set_up_logging(settings.log, get_backend("threads"), name)  # nothing is patched here
        log_info_from(settings.log, ["greenworker"])
        count = _process_count(settings)  # None: a single worker, which prints all this itself
        if count is not None:
            for flag, reason in ignored_flags(namespace).items():
                logger.warning("%s has no effect here: %s", flag, reason)
            if not namespace.quiet:
                names = f" ({', '.join(settings.by_worker)})" if settings.by_worker else ""
                announce(f"greenworker {greenworker.__version__} supervisor of {count} worker processes{names}")
        _log_warnings(settings)
        supervisor = Supervisor(
            settings,
            partial(spawn_worker, invocation),
            partial(_reload_settings, namespace),
            partial(_report_ready, invocation, count),
            {STARTED_VARIABLE: "yes"},
            SystemdNotifier.from_environ(invocation.environ),
            can_preload=True,
        )
        with (
            http_server(settings, supervisor, invocation.environ),
            detached_output(invocation, settings.log.file, name),
        ):
            return supervisor.run()


def _read_settings(namespace: argparse.Namespace) -> Settings:
    settings = settings_from(namespace, without_variables(os.environ))  # the environment file may have changed
    refuse_flags_for_several_workers(settings)
    return settings


def _reload_settings(namespace: argparse.Namespace) -> Settings:
    settings = _read_settings(namespace)
    _log_warnings(settings)
    return settings


def _log_warnings(settings: Settings) -> None:
    for warning in settings.warnings:
        logger.warning("%s", warning)


def _process_count(settings: Settings) -> int | None:
    return sum(each.worker.processes or 1 for each in settings.by_worker.values()) or settings.worker.processes


def _report_ready(invocation: Invocation, count: int | None) -> None:
    finish_detaching(invocation)
    if count is not None:
        announce(f"all {count} worker processes are ready")


@contextlib.contextmanager
def name_locks(settings: Settings, name: str) -> Iterator[None]:
    """Hold locks on the workers' explicit names for the duration of the block. Raise UsageError if one is taken.

    Without them, a second supervisor would just add workers of the same name, and a service that was started twice
    would go unnoticed.
    """
    with contextlib.ExitStack() as stack:
        for own_name in {node_name(each.worker.name, socket.gethostname()) for each in settings.by_worker.values()}:
            # Two projects on one machine may both have a section [worker default].
            stack.enter_context(_name_lock(settings, own_name, f"{own_name} {settings.worker.app}"))
        is_named = settings.worker.processes is not None and not settings.origin("worker", "name").is_default
        if is_named and not settings.by_worker:
            stack.enter_context(_name_lock(settings, name, name))
        yield


@contextlib.contextmanager
def _name_lock(settings: Settings, name: str, key: str) -> Iterator[None]:
    path = state_directory(settings, os.environ) / f"{quote(key, safe='@')}.supervisor"
    with contextlib.ExitStack() as stack:
        try:
            create_files(path, LOCK_FILE, None)
            file = stack.enter_context(path.open("r+"))
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise UsageError(
                f"[worker] name: process {file.read().strip()} is already running workers named {name}. To add "
                "workers, raise [worker] processes and reload it, or use another name (-n)"
            ) from None
        except (OSError, StateFolderError) as exc:  # the workers report details if they need the directory
            logger.warning("Cannot detect whether this service is started twice: %s", exc)
        else:
            file.truncate()
            file.write(f"{os.getpid()}\n")
            file.flush()
        yield


@contextlib.contextmanager
def http_server(settings: Settings, supervisor: Supervisor, environ: Mapping[str, str]) -> Iterator[None]:
    """Run the HTTP server during the block, if ``[http] listen`` is set. Raise SettingsError on failure."""
    if settings.http.listen is None:
        yield
        return
    from greenworker.supervisor.web.routes import open_server  # imported lazily to save memory

    server = open_server(settings.http, supervisor, environ)
    server.start()
    try:
        yield
    finally:
        server.stop()
