"""The supervisor's handle on the template, the process that forks workers from one import of the project.

A worker that is started from scratch gets one end of a socket pair. After its import it either leaves a template behind
(``worker/process/template``), or declines. So a project that cannot be forked costs no extra import, and
one that is broken fails like any worker. Rules:

* The supervisor adopts the template and its forks. It gets their exit codes itself, and they outlive the template.
* A template can be discarded at any time. The next worker then starts from scratch, and leaves a new one.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import signal
import socket
import time
from collections.abc import Mapping, Sequence

from greenworker.service.ipc import TEMPLATE_MESSAGE_BYTES, TEMPLATE_VARIABLE
from greenworker.settings import Settings
from greenworker.supervisor.child import Process, Spawn

logger = logging.getLogger(__name__)

IMPORT_TIMEOUT = 120.0  # seconds for which other workers wait for the first one's import
FORK_TIMEOUT = 5.0  # seconds; a fork takes some hundredths
PR_SET_CHILD_SUBREAPER = 36  # from <linux/prctl.h>


class TemplateError(OSError):
    """The template did not fork, and has been discarded."""


class AdoptedProcess:
    """A child of this process that another one has forked."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._exit_code: int | None = None

    def poll(self) -> int | None:
        if self._exit_code is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self._exit_code = os.waitstatus_to_exitcode(status)
        return self._exit_code

    def send_signal(self, signum: int, /) -> None:
        if self.poll() is None:
            os.kill(self.pid, signum)


class Template:
    """Starts worker processes: by a fork if there is a template, and otherwise with ``spawn``.

    ``adopts_orphans`` is set once this process is the parent of all its orphaned descendants, and has to reap them.
    """

    def __init__(self, spawn: Spawn) -> None:
        self.adopts_orphans = False
        self.socket: socket.socket | None = None
        self._spawn = spawn
        self._is_wanted = False
        self._pid = 0  # 0 until the template has reported
        self._importer: Process | None = None  # the worker that is to leave a template
        self._import_deadline = 0.0

    def configure(self, settings: Settings) -> None:
        """Discard the template, and decide whether to ask for a new one. The project has the last word."""
        self.discard()
        self._is_wanted = _may_preload(settings)
        if self._is_wanted and not self.adopts_orphans:
            self._is_wanted = self.adopts_orphans = _become_subreaper()

    @property
    def is_loading(self) -> bool:
        """Whether a worker is importing the project. ``start_worker`` has to wait for that."""
        return self._importer is not None

    def start_worker(self, environ: Mapping[str, str], descriptors: Sequence[int]) -> Process:
        """See Spawn. Raise OSError on failure; after a TemplateError, the next attempt needs no delay."""
        if self.socket is not None:
            return self._fork(self.socket, environ, descriptors)
        if not self._is_wanted:
            return self._spawn(environ, descriptors)
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with ours, theirs:
            environ = {**environ, TEMPLATE_VARIABLE: str(theirs.fileno())}
            self._importer = self._spawn(environ, [*descriptors, theirs.fileno()])
            self.socket = socket.socket(fileno=ours.detach())
        self._import_deadline = time.monotonic() + IMPORT_TIMEOUT
        return self._importer

    def _fork(self, channel: socket.socket, environ: Mapping[str, str], descriptors: Sequence[int]) -> Process:
        channel.settimeout(FORK_TIMEOUT)
        try:
            socket.send_fds(channel, [json.dumps(environ).encode()], descriptors)
            return AdoptedProcess(int(channel.recv(TEMPLATE_MESSAGE_BYTES)))
        except (OSError, ValueError) as exc:
            problem = f"The template process {self._pid} has exited or does not reply"
            self.discard()
            raise TemplateError(problem) from exc

    def read(self) -> None:
        """Notice that the template is ready, has been declined, or has exited. Does not wait."""
        if self.socket is None:
            return
        self.socket.setblocking(False)
        try:
            message = self.socket.recv(TEMPLATE_MESSAGE_BYTES)
        except BlockingIOError:
            self._check_importer()
            return
        if not message:
            if self._pid:
                logger.warning("The template process %d has exited; the next worker imports the project", self._pid)
            self.discard()
        elif pid := int(message):
            self._pid = pid
            self._importer = None
            logger.info("Preloaded the project; worker processes are forked from template process %d", pid)
        else:
            self._is_wanted = False
            self.discard()

    def _check_importer(self) -> None:
        if self._importer is None:
            return
        if self._importer.poll() is not None:  # a helper process of the project may keep the socket open
            self.discard()
        elif time.monotonic() > self._import_deadline:
            logger.warning("Not preloading: importing the project takes more than %g s", IMPORT_TIMEOUT)
            self._is_wanted = False
            self.discard()

    def discard(self) -> None:
        """Stop the template, if there is one. One that is not ready yet exits when it finds its socket closed."""
        if self._pid:
            with contextlib.suppress(ChildProcessError):  # it has been reaped with the orphans
                AdoptedProcess(self._pid).send_signal(signal.SIGKILL)
        if self.socket is not None:
            self.socket.close()
        self.socket = None
        self._importer = None
        self._pid = 0


def _may_preload(settings: Settings) -> bool:
    worker = settings.worker
    if (worker.processes or 1) == 1 or worker.reload:
        return False
    if worker.preload is None:
        return settings.origin("worker", "pool").is_default
    return worker.preload


def _become_subreaper() -> bool:
    import ctypes  # imported lazily to save memory

    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0:
        return True
    logger.warning("Not preloading: this system refuses PR_SET_CHILD_SUBREAPER (%s)", os.strerror(ctypes.get_errno()))
    return False
