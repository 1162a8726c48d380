"""The template: a copy of a worker that has just imported the project, from which the supervisor's other workers fork.

The supervisor (``supervisor/template``) sends the environment variables and the socket of each worker that it wants.
The template and each of its forks announce themselves with their process id, and a worker that declines sends 0. Rules:

* The copy is made before any of the worker's signals is sent, so every process sends them all, under its own name.
* The template runs no green threads and no exit handlers. It exits when the supervisor closes its socket.
"""

from __future__ import annotations

import _socket
import json
import logging
import os
import posix
import socket
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace

from greenworker.green.base import Backend
from greenworker.green.forking import fork_worker
from greenworker.integrations.forking import close_idle_connections, reset_libraries
from greenworker.isolation.fork_server import flush_streams
from greenworker.middleware.start_context import StartContext
from greenworker.service.early_signals import forget_early_signals
from greenworker.service.ipc import TEMPLATE_MESSAGE_BYTES, WorkerIdentity
from greenworker.settings.early import WORKER_IDENTITY_VARIABLE
from greenworker.worker.controller import freeze_and_trim_memory
from greenworker.worker.process.fork_hazards import ForkHazards

logger = logging.getLogger(__name__)

ADOPTION_INTERVAL = 0.001  # seconds


class TemplateRequest:
    """The supervisor's request for a template. Create it before importing the project."""

    def __init__(self, descriptor: int, backend: Backend) -> None:
        self._socket = _socket.socket(fileno=descriptor)  # not green
        self._backend = backend
        self._hazards = ForkHazards(backend)

    def decline(self) -> None:
        """Have the supervisor start every worker from scratch."""
        with suppress(ConnectionError):  # it has stopped waiting
            self._socket.send(b"0")
        self._socket.close()

    def accept(self, close: Iterable[int]) -> dict[str, str] | None:
        """Start the template if that is safe. ``close`` lists the descriptors that only this worker may hold.

        Like ``os.fork``, this returns more than once: None here, and in each new worker its environment variables.
        """
        try:
            close_idle_connections()
            hazards = self._hazards.find()
        except Exception as exc:  # the project's drivers can raise anything
            hazards = [f"something that cannot be closed or inspected ({exc!r})"]
        if hazards:
            logger.warning(
                "Not preloading, so each worker process imports the project and uses more memory. The import leaves "
                "what processes cannot share: %s. Create that on first use or in worker_process_init, or set "
                "[worker] preload = no",
                "; ".join(hazards),
            )
            self.decline()
            return None
        StartContext.survey_for_template()
        freeze_and_trim_memory()
        try:
            is_template = self._fork_for_supervisor(again=False)
        except OSError as exc:
            logger.warning("Not preloading: cannot fork: %s", exc)
            self.decline()
            return None
        environ = self._run_template(close) if is_template else None
        self._socket.close()
        return environ

    def _run_template(self, close: Iterable[int]) -> dict[str, str]:
        """Return only in a new worker."""
        try:
            for descriptor in close:
                posix.close(descriptor)
            self._announce()
            return self._serve()
        except (EOFError, ConnectionError):  # the supervisor has discarded this template, or has died
            os._exit(0)
        except BaseException:  # it must not go on as a second copy of the worker
            logger.exception("The template process failed")
            os._exit(1)

    def _serve(self) -> dict[str, str]:
        while True:
            request, descriptors, _, _ = socket.recv_fds(self._socket, TEMPLATE_MESSAGE_BYTES, 1)  # type: ignore[arg-type]
            if not request:
                raise EOFError
            if self._fork_for_supervisor(again=True):
                break
            posix.close(descriptors[0])
        forget_early_signals()
        self._announce()
        reset_libraries()
        environ: dict[str, str] = json.loads(request)
        identity = WorkerIdentity.parse(environ[WORKER_IDENTITY_VARIABLE])
        return environ | replace(identity, descriptor=descriptors[0]).environ()

    def _announce(self) -> None:
        self._socket.send(b"%d" % os.getpid())

    def _fork_for_supervisor(self, *, again: bool) -> bool:
        """Fork twice, so that the supervisor adopts the new process. Return True in that one. Raise OSError."""
        flush_streams()
        if pid := fork_worker(self._backend, again=again):
            with suppress(ChildProcessError):  # the project ignores SIGCHLD
                if code := os.waitstatus_to_exitcode(posix.waitpid(pid, 0)[1]):
                    raise OSError(f"process {pid} exited with code {code} instead of forking")
            return False
        parent = os.getpid()
        try:
            if fork_worker(self._backend, again=True):
                os._exit(0)
        except OSError:  # reported above
            os._exit(1)
        os.setsid()
        while os.getppid() == parent:
            self._backend.original("time", "sleep")(ADOPTION_INTERVAL)
        return True
