"""Starts several workers and looks after them, for ``greenworker worker`` with ``[worker] processes``."""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import logging
import os
import socket
from collections.abc import Iterator, Mapping
from typing import Any, cast
from urllib.parse import quote

import greenworker
from greenworker.cli.celery_flags import without_effect
from greenworker.cli.invocation import BEGUN, Invocation
from greenworker.cli.output import announce
from greenworker.cli.process import log_stream, node_path, pid_file, prepare
from greenworker.errors import EXIT_OK, StateFolderError, UsageError
from greenworker.green.backends import library
from greenworker.service.logs import set_up
from greenworker.service.systemd import Service
from greenworker.settings import Settings, settings_from
from greenworker.settings.state import state_directory
from greenworker.settings.state_files import Purpose, create_files
from greenworker.supervisor.supervisor import Supervisor

logger = logging.getLogger(__name__)

LOCK_FILE = Purpose("lock of this supervisor", "[worker] state_directory")


def run(namespace: argparse.Namespace) -> int:
    """Run the workers until a signal ends them; returns the exit code."""
    invocation = Invocation.of_this_process()
    settings = settings_from(namespace)
    if invocation.is_trial:
        return EXIT_OK
    prepare(namespace)
    name = settings.worker.name.replace("%h", socket.gethostname())
    with pid_file(namespace.pidfile and node_path(namespace.pidfile, name)), alone_with_its_name(settings, name):
        stream = log_stream(settings.log.file and node_path(settings.log.file, name))
        set_up(settings.log, library("threads"), cast(Any, stream))  # nothing is patched here
        count = settings.worker.processes  # None: one that tells all this itself
        if count is not None:
            for flag, reason in without_effect(namespace).items():
                logger.warning("%s has no effect here: %s", flag, reason)
            if not namespace.quiet:
                announce(f"greenworker {greenworker.__version__} supervisor of {count} worker processes")
        supervisor = Supervisor(
            settings,
            invocation.start_another,
            lambda: settings_from(namespace),
            lambda: None if count is None else announce(f"all {count} worker processes are ready"),
            {BEGUN: "yes"},
            Service.of_this_process(invocation.environ),
        )
        with serving(settings, supervisor, invocation.environ):
            return supervisor.run()


@contextlib.contextmanager
def alone_with_its_name(settings: Settings, name: str) -> Iterator[None]:
    """Keep other supervisors, for the length of the block, from the name that the operator has given to these workers.

    They would go on as further workers of that name, and nobody would notice that a service was started twice. Raises
    UsageError if another one has it.
    """
    if settings.worker.processes is None or settings.origin("worker", "name").is_default:
        yield
        return
    path = state_directory(settings, os.environ) / f"{quote(name, safe='@')}.supervisor"
    with contextlib.ExitStack() as leaving:
        try:
            create_files(path, LOCK_FILE, None)
            file = leaving.enter_context(path.open("r+"))
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise UsageError(
                f"[worker] name: process {file.read().strip()} runs workers called {name} already. To have more of "
                "them, raise [worker] processes and reload it; or give these another name (-n)"
            ) from None
        except (OSError, StateFolderError) as exc:  # the workers tell more if they need the folder
            logger.warning("It will go unnoticed if this service is started twice: %s", exc)
        else:
            file.truncate()
            file.write(f"{os.getpid()}\n")
            file.flush()
        yield


@contextlib.contextmanager
def serving(settings: Settings, supervisor: Supervisor, environ: Mapping[str, str]) -> Iterator[None]:
    """Answer over HTTP for the length of the block, if ``[http] listen`` is set. Raises SettingsError."""
    if settings.http.listen is None:
        yield
        return
    from greenworker.supervisor.web.setup import open_server  # here, for it takes memory

    server = open_server(settings.http, supervisor, environ)
    server.start()
    try:
        yield
    finally:
        server.stop()
