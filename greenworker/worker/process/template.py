"""The template: a process that has imported the project, and forks workers instead of becoming one.

It stands where the parent of prefork's children does, and there are two kinds. The template of an *import* forks the
named workers of a service. The template of a *worker* has also sent its startup signals, and forks that worker's
processes. The supervisor (``supervisor/launcher``) sends the environment variables and the sockets for each fork.

Rules:

* The threads that the project has started so far run here, and in no fork. So do its exit handlers.
* A value that must differ between workers cannot be computed when a module is imported.
* It exits once the supervisor has closed its socket and all its forks have exited.
"""

from __future__ import annotations

import _socket
import atexit
import json
import logging
import math
import os
import posix
import signal
import socket
import sys
import threading
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from greenworker.base.readable import wait_readable
from greenworker.execution.isolation.children.fork_server import flush_streams
from greenworker.green.base import Backend
from greenworker.green.forking import fork_worker
from greenworker.integrations.forking import close_django_connections, flush_libraries, reset_libraries
from greenworker.service.early_signals import SHUTDOWN_SIGNALS, forget_early_signals
from greenworker.service.handover import process_exists
from greenworker.service.ipc import (
    DECLINED,
    TEMPLATE_MESSAGE_BYTES,
    WORKER_TEMPLATE_VARIABLE,
    WorkerIdentity,
)
from greenworker.service.template_link import ParentDuties, TemplateLink
from greenworker.settings.early import WORKER_IDENTITY_VARIABLE
from greenworker.worker.process.last_threads import warn_of_last_threads

logger = logging.getLogger(__name__)

ADOPTION_INTERVAL = 0.001  # seconds, like the next two
IDLE_INTERVAL = 1.0
BUSY_INTERVAL = 0.05  # while it waits for a thread, or for processes to exit


class Fork(NamedTuple):
    """What a new process gets: its environment variables, and a link if the template is its worker's."""

    environ: Mapping[str, str]
    link: TemplateLink | None


class TemplateRequest:
    """The supervisor's request for a template. ``text`` is a socket's descriptor, then the ids of older processes."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.descriptor, *self.predecessors = map(int, text.split())

    def decline(self) -> None:
        """Have the supervisor start each of these workers from scratch. This process goes on as one."""
        with suppress(ConnectionError):  # it has stopped waiting
            posix.write(self.descriptor, DECLINED)
        posix.close(self.descriptor)


class Template:
    """Serves a request. ``duties`` are given for the template of a worker."""

    def __init__(
        self, request: TemplateRequest, backend: Backend, duties: ParentDuties | None, exit_timeout: float
    ) -> None:
        """``exit_timeout`` is for the project's receivers, threads and exit handlers, after the last fork's exit."""
        self._exit_timeout = exit_timeout
        self._control: _socket.socket | None = _socket.socket(fileno=request.descriptor)  # not green
        self._control.setblocking(True)
        self._predecessors = request.predecessors
        self._backend = backend
        self._duties = duties
        self._forks: list[int] = []  # those that may not have exited
        self._links: list[_socket.socket] = []  # to the forks that have not connected
        self._waiting: list[_socket.socket] = []  # to those that have, and await the reply
        self._ready: threading.Thread | None = None
        self._reply = b""

    def run(self, close: Iterable[int]) -> Fork:
        """Serve until it is time to exit, and raise SystemExit. Like ``os.fork``, this also returns: in each fork.

        ``close`` lists the descriptors that only a worker may hold.
        """
        for descriptor in close:
            posix.close(descriptor)
        # A signal to all processes of the service must leave the order of their exits to the supervisor.
        handlers = {signum: signal.signal(signum, lambda *_: None) for signum in SHUTDOWN_SIGNALS}
        self._send(b"%d" % os.getpid())
        while self._control is not None or self._forks:
            if (fork := self._serve_once()) is not None:
                for signum, handler in handlers.items():
                    signal.signal(signum, handler)
                signal.pthread_sigmask(signal.SIG_UNBLOCK, SHUTDOWN_SIGNALS)
                return fork
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(math.ceil(self._exit_timeout))
        if self._duties is not None and not self._predecessors:  # or it would undo the ``ready`` of those
            self._duties.shutdown()
        warn_of_last_threads()
        sys.exit(0)

    def _serve_once(self) -> Fork | None:
        is_busy = self._control is None or self._waiting
        sockets = self._links if self._control is None else [self._control, *self._links]
        readable = wait_readable(sockets, BUSY_INTERVAL if is_busy else IDLE_INTERVAL)
        self._forks = list(filter(process_exists, self._forks))
        self._predecessors = list(filter(process_exists, self._predecessors))
        for link in [each for each in self._links if each in readable]:
            self._links.remove(link)
            if _receive(link)[0]:
                self._waiting.append(link)
            else:
                link.close()
        if self._waiting:
            self._answer_links()
        return self._serve_supervisor() if self._control in readable else None

    # --- ready ------------------------------------------------------------------------------------------------------

    def _answer_links(self) -> None:
        if self._ready is None and not self._predecessors and self._control is not None:
            self._ready = threading.Thread(target=self._get_ready, name="worker-ready", daemon=True)
            self._ready.start()
        while self._reply and self._waiting:
            link = self._waiting.pop()
            with suppress(ConnectionError):  # that process has exited
                link.send(self._reply)
            link.close()

    def _get_ready(self) -> None:
        assert self._duties is not None
        result = None
        try:
            result = self._duties.ready()
            close_django_connections()
        finally:
            self._reply = json.dumps(result).encode()

    # --- forking ----------------------------------------------------------------------------------------------------

    def _send(self, message: bytes) -> None:
        assert self._control is not None
        with suppress(ConnectionError):  # the next read finds the socket closed
            self._control.send(message)

    def _serve_supervisor(self) -> Fork | None:
        assert self._control is not None
        request, descriptors = _receive(self._control)
        if not request:  # the supervisor has discarded this template, or has died
            self._control.close()
            self._control = None
            return None
        ours, theirs = _socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        ours.setblocking(True)
        try:
            pid = self._fork_for_supervisor(ours, theirs)
        except OSError as exc:
            logger.error("The template process cannot fork: %s", exc)
            self._send(DECLINED)
        else:
            if not pid:
                ours.close()
                return self._become_fork(json.loads(request), descriptors, theirs)
            self._forks.append(pid)
            self._send(b"%d" % pid)
        for descriptor in descriptors:
            posix.close(descriptor)
        theirs.close()
        self._links.append(ours)
        return None

    def _fork_for_supervisor(self, ours: _socket.socket, theirs: _socket.socket) -> int:
        """Fork twice, so that the supervisor adopts the new process. Return its id, and 0 in it. Raise OSError."""
        flush_streams()
        if between := fork_worker(self._backend, again=False):
            with suppress(ChildProcessError):  # the project ignores SIGCHLD, or gevent has reaped it
                posix.waitpid(between, 0)
            return int(ours.recv(TEMPLATE_MESSAGE_BYTES, socket.MSG_DONTWAIT))
        between = os.getpid()
        # The supervisor may stop the new process at once, while it still has the handlers that ignore these.
        signal.pthread_sigmask(signal.SIG_BLOCK, SHUTDOWN_SIGNALS)
        try:
            if pid := fork_worker(self._backend, again=True):
                theirs.send(b"%d" % pid)
                os._exit(0)
        except OSError:  # the template finds no id
            os._exit(1)
        os.setsid()
        while os.getppid() == between:
            self._backend.original("time", "sleep")(ADOPTION_INTERVAL)
        return 0

    def _become_fork(self, environ: dict[str, str], descriptors: list[int], link: _socket.socket) -> Fork:
        assert self._control is not None
        for each in self._control, *self._links, *self._waiting:
            each.close()
        forget_early_signals()
        reset_libraries()
        identity = WorkerIdentity.parse(environ[WORKER_IDENTITY_VARIABLE])
        environ |= replace(identity, descriptor=descriptors[0]).environ()
        if WORKER_TEMPLATE_VARIABLE in environ:
            _, *predecessors = environ[WORKER_TEMPLATE_VARIABLE].split()
            environ[WORKER_TEMPLATE_VARIABLE] = " ".join([str(descriptors[1]), *predecessors])
        if self._duties is None:
            link.close()
            return Fork(environ, None)
        return Fork(environ, TemplateLink(link.detach(), is_postponed=bool(self._predecessors)))


def _receive(channel: Any) -> tuple[bytes, list[int]]:
    """Return a message and its descriptors. It is empty if the other end is closed."""
    try:
        message, descriptors, _, _ = socket.recv_fds(channel, TEMPLATE_MESSAGE_BYTES, 2)
    except ConnectionError:
        return b"", []
    return message, descriptors


class ForkExit:
    """Leaves the template's exit handlers and objects to it. Create this in each fork, and set ``code`` at its end.

    As in a prefork child, the interpreter is not finalized: that would remove the template's temporary files.
    """

    def __init__(self) -> None:
        self.code: int | None = None  # until then, exit handlers run only before an exec
        atexit._clear()
        atexit.register(self._exit)  # the first, so it runs last

    def _exit(self) -> None:
        if self.code is not None:
            try:
                flush_libraries()
                logging.shutdown()
                flush_streams()
            finally:
                os._exit(self.code)
