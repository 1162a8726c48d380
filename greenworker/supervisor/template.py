"""The supervisor's handle on a template, a process that forks workers from one import of the project.

A worker that is started while there is no template gets one end of a socket pair. After its import it either becomes
the template (``worker/process/template``), or declines and stays a worker. So a project that cannot be forked costs no
extra import, and one that is broken fails like any worker. Rules:

* The supervisor adopts the forks. It gets their exit codes itself, and they outlive a template that dies.
* If a template is lost, the next worker takes its place.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import signal
import socket
import time
from collections.abc import Callable, Iterable, Mapping, Sequence

from greenworker.service.ipc import DECLINED, TEMPLATE_MESSAGE_BYTES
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
    """Starts worker processes: by a fork if the template is ready, and otherwise with ``spawn``.

    ``variable`` is the environment variable for this kind of template. ``predecessors`` returns the processes whose
    exit a new one must await before it is the worker's. ``pid`` is 0 until it is ready.
    """

    def __init__(self, spawn: Spawn, variable: str, predecessors: Callable[[], Iterable[int]] = tuple) -> None:
        self.socket: socket.socket | None = None
        self.pid = 0
        self._spawn = spawn
        self.variable = variable
        self._predecessors = predecessors
        self._is_wanted = True
        self._importer: Process | None = None  # the worker that is to become the template
        self._import_deadline = 0.0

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
            request = " ".join(map(str, [theirs.fileno(), *self._predecessors()]))
            self._importer = self._spawn({**environ, self.variable: request}, [*descriptors, theirs.fileno()])
            self.socket = socket.socket(fileno=ours.detach())
        self._import_deadline = time.monotonic() + IMPORT_TIMEOUT
        return self._importer

    def _fork(self, channel: socket.socket, environ: Mapping[str, str], descriptors: Sequence[int]) -> Process:
        channel.settimeout(FORK_TIMEOUT)
        try:
            socket.send_fds(channel, [json.dumps(environ).encode()], descriptors)
            pid = int(channel.recv(TEMPLATE_MESSAGE_BYTES))
        except (OSError, ValueError) as exc:
            problem = f"The template process {self.pid} has exited or does not reply"
            with contextlib.suppress(ChildProcessError):  # it has been reaped with the orphans
                AdoptedProcess(self.pid).send_signal(signal.SIGKILL)
            self.close()
            raise TemplateError(problem) from exc
        if not pid:
            raise OSError(f"the template process {self.pid} cannot fork")
        return AdoptedProcess(pid)

    def read(self) -> bool:
        """Notice what has become of the template, without waiting. Return True when it has just become ready."""
        if self.socket is None:
            return False
        self.socket.setblocking(False)
        try:
            message = self.socket.recv(TEMPLATE_MESSAGE_BYTES)
        except BlockingIOError:
            self._check_importer()
            return False
        except ConnectionError:  # it has died with a request unread
            message = b""
        if message and message != DECLINED:
            self.pid = int(message)
            self._importer = None
            return True
        if self.pid:
            logger.warning("The template process %d has exited; the next worker imports the project", self.pid)
        self._is_wanted = message != DECLINED
        self.close()
        return False

    def _check_importer(self) -> None:
        if self._importer is None:
            return
        if self._importer.poll() is not None:  # a helper process of the project may keep the socket open
            self.close()
        elif time.monotonic() > self._import_deadline:
            logger.warning("Not preloading: importing the project takes more than %g s", IMPORT_TIMEOUT)
            self._is_wanted = False
            self.close()

    def close(self) -> None:
        """Have the template exit once its forks have."""
        if self.socket is not None:
            self.socket.close()
        self.socket = None
        self._importer = None
        self.pid = 0


def may_preload(settings: Settings) -> bool:
    """Return whether to ask a worker for a template. The project has the last word."""
    if settings.worker.reload:
        return False
    if settings.worker.preload is None:
        return settings.origin("worker", "pool").is_default
    return settings.worker.preload


def become_subreaper() -> bool:
    """Adopt all orphaned descendants from now on. Return False, and log, if the system refuses."""
    import ctypes  # imported lazily to save memory

    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0:
        return True
    logger.warning("Not preloading: this system refuses PR_SET_CHILD_SUBREAPER (%s)", os.strerror(ctypes.get_errno()))
    return False
