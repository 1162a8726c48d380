"""The fork server: a copy of the worker, made before its boot steps start, which forks the child processes.

A child therefore starts in milliseconds, runs the same code as the worker even if the files have changed since, and
inherits none of the connections and locks that the worker's tasks hold. Before its first fork the server undoes the
monkey-patches (``green/unpatching``). Not earlier: that copies memory, and many workers never need a child.

Rules:

* The server reaps a child only when the worker asks, so the worker never signals a process id that has been reused.
* Every child leads a process group, which contains the subprocesses of its tasks.
* The server leads a session. In the terminal's, a program such as ffmpeg would be stopped for using the terminal.
* No process outlives the worker, however the worker ends.
"""

from __future__ import annotations

import _socket
import ctypes
import os
import posix
import signal
import socket
import struct
import sys
import threading
import traceback
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any, NoReturn

from greenworker.green import unpatching
from greenworker.green.base import Backend
from greenworker.green.forking import fork_keeping_hub
from greenworker.integrations.forking import finish_own_fork

MAX_DESCRIPTORS = 3  # of a child
NUMBER = struct.Struct("q")  # a request: the id of a child to reap, or the negated index of one to fork
REPLY_TIMEOUT = 30.0  # seconds
PR_SET_PDEATHSIG = 1  # from <linux/prctl.h>
# systemd and ``pkill`` send these to every process, but it is the worker that decides when a task ends.
WORKER_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP, signal.SIGUSR1, signal.SIGTSTP)
WORKER_DIED_SIGNAL = signal.SIGRTMAX - 3

Serve = Callable[[int, int, int], None]  # a child's main function: takes its index, and the descriptors of its sockets


class ForkServer:
    """The worker's handle on the server. Thread-safe. ``failure`` says why it can no longer fork, if so."""

    def __init__(self, backend: Backend, prepare: Callable[[], None], serve: Serve, close: Iterable[int]) -> None:
        """``start`` calls ``prepare`` first. ``close`` lists the descriptors that only the worker may hold."""
        self.failure: OSError | None = None
        self._lock = threading.Lock()
        self.pid = 0
        self._backend, self._prepare, self._serve, self._close = backend, prepare, serve, close

    def start(self) -> None:
        """Start the server. Call once, in the main thread, before any other method."""
        self._prepare()
        # Not green sockets: the server never enters the event loop, so nothing that the app has spawned runs there.
        ours, theirs = _socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        flush_streams()
        try:
            self.pid = fork_keeping_hub(self._backend)
        except OSError as exc:
            self.failure = exc
        else:
            if self.pid == 0:
                _run_and_exit(lambda: _serve_forks(theirs, self._backend, self._serve, (ours.detach(), *self._close)))
        theirs.close()
        self._socket = socket.socket(fileno=ours.detach())
        self._socket.settimeout(REPLY_TIMEOUT)

    def fork(self, index: int, *descriptors: int) -> int:
        """Start a child that serves these descriptors, and return its id. Raise OSError."""
        pid = self._ask(-index, descriptors)
        if pid < 0:
            raise OSError(-pid, f"fork: {os.strerror(-pid)}")
        return pid

    def reap(self, pid: int) -> int:
        """Return the exit code of a child that has exited or been killed; negative for a signal. Raise OSError."""
        return self._ask(pid, ())

    def _ask(self, request: int, descriptors: Iterable[int]) -> int:
        with self._lock:
            if self.failure is None:
                try:
                    socket.send_fds(self._socket, [NUMBER.pack(request)], descriptors)
                    return int(NUMBER.unpack(self._socket.recv(NUMBER.size))[0])
                except (OSError, struct.error) as exc:  # a late reply would be taken for the next one, so give up
                    self.failure = OSError(f"the fork server (process {self.pid}) has died or does not reply")
                    self.failure.__cause__ = exc
            raise OSError(*self.failure.args)

    def stop(self) -> None:
        """Stop the server, which kills the remaining children. Idempotent."""
        pid, self.pid = self.pid, 0
        with self._lock:
            self._socket.close()
        if pid:
            with suppress(ChildProcessError, ProcessLookupError):  # gevent has reaped it
                if self.failure is not None and os.waitpid(pid, os.WNOHANG)[0] == 0:
                    os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)


def _serve_forks(worker: Any, backend: Backend, serve: Serve, close: Iterable[int]) -> None:
    """Answer the worker's requests until it closes its socket or dies."""
    for descriptor in close:
        posix.close(descriptor)
    os.setsid()
    posix.dup2(null := posix.open(os.devnull, os.O_RDONLY), 0)
    posix.close(null)
    for signum in WORKER_SIGNALS:
        signal.signal(signum, _ignore)
    # The socket alone is not enough: a process that a task has forked in the worker may keep it open.
    signal.signal(WORKER_DIED_SIGNAL, lambda signum, frame: worker.shutdown(socket.SHUT_RD))
    _signal_on_parent_death(WORKER_DIED_SIGNAL)
    children: set[int] = set()
    while True:
        request, descriptors, _, _ = socket.recv_fds(worker, NUMBER.size, MAX_DESCRIPTORS)
        if not request:
            break
        if (pid := NUMBER.unpack(request)[0]) <= 0:
            unpatching.undo()
            finish_own_fork()
            reply = _fork_child(worker, backend, partial(serve, -pid), descriptors)
            children.add(reply)
        else:
            children.discard(pid)
            reply = os.waitstatus_to_exitcode(posix.waitpid(pid, 0)[1])
        with suppress(ConnectionError):  # the worker has died, which the next read notices
            worker.send(NUMBER.pack(reply))
    for pid in children:
        if pid > 0:
            kill_group(pid)
            posix.waitpid(pid, 0)


def _fork_child(worker: Any, backend: Backend, serve: Callable[[int, int], None], descriptors: list[int]) -> int:
    """Return the id of a new child, or a negative errno."""

    def start() -> None:
        worker.close()
        os.setpgid(0, 0)
        _signal_on_parent_death(signal.SIGKILL)
        signal.signal(WORKER_DIED_SIGNAL, signal.SIG_DFL)
        _restore_signals_after_forks()
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
        serve(*descriptors)

    try:
        pid = fork_keeping_hub(backend, again=True)
    except OSError as exc:
        pid = -(exc.errno or 1)
    if pid == 0:
        _run_and_exit(start)
    for descriptor in descriptors:
        posix.close(descriptor)
    return pid


def _ignore(signum: int, frame: FrameType | None) -> None:
    """Do nothing. SIG_IGN would be inherited by the programs that tasks run."""


def _restore_signals_after_forks() -> None:
    """Let a process that a task forks be terminated as usual, even by a signal that arrives while it starts."""
    saved = threading.local()

    def block() -> None:
        saved.mask = signal.pthread_sigmask(signal.SIG_BLOCK, WORKER_SIGNALS)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, saved.mask)

    def restore() -> None:
        for signum in WORKER_SIGNALS:
            if signal.getsignal(signum) is _ignore:
                signal.signal(signum, signal.default_int_handler if signum == signal.SIGINT else signal.SIG_DFL)
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=restore)


def _signal_on_parent_death(signum: int) -> None:
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signum)


def kill_group(pid: int) -> None:
    """Kill a child and the subprocesses in its process group."""
    for kill in (os.kill, os.killpg):  # a task may have moved the child to another group
        with suppress(ProcessLookupError, PermissionError):
            kill(pid, signal.SIGKILL)


def _run_and_exit(main: Callable[[], None]) -> NoReturn:
    """Run ``main`` in a forked process, which must never return into the worker's code or run its exit handlers."""
    exit_code = 1
    try:
        main()
        exit_code = 0
    except BaseException:  # logging may be what failed
        traceback.print_exc()
    finally:
        flush_streams()
        os._exit(exit_code)


def flush_streams() -> None:
    """Flush standard output and error."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):  # it is closed, or was replaced by None
            stream.flush()
