"""Keeps the standard library's ``subprocess`` and process functions, and makes only their waits cooperative.

gevent and eventlet replace them with their own. gevent's copy the whole worker for each program, ignore some timeouts
and arguments, close descriptors late, and reap every child of the process, whoever is waiting for it.
"""

from __future__ import annotations

import contextlib
import io
import os
import posix
import selectors
import signal
import subprocess
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from greenworker.base.named_pool import AS_IN_CELERY
from greenworker.green.base import Backend
from greenworker.green.forking import is_forking_worker
from greenworker.green.waits import Waits, poll_until

PIPE_BYTES = 65_536  # a pipe's default capacity
MAX_REAPED = 10_000  # exit statuses that are kept for ``os.waitpid``


def patch_subprocesses(backend: Backend, waits: Waits) -> None:
    """Undo the backend's patches for processes, and apply ours."""
    reaped: dict[int, int] = {}
    if backend.name == "gevent":
        import gevent.subprocess

        _keep_exit_statuses(reaped)
        _restore(backend, os, "fork", "forkpty", "posix_spawn", "posix_spawnp")
        _restore(backend, signal, "signal", "getsignal", "set_wakeup_fd")  # gevent's only imitate SIGCHLD
        _restore(backend, subprocess, *gevent.subprocess.__implements__)
        _close_at_once(waits)
    else:
        os.write = posix.write  # eventlet's retries forever on a broken pipe
        subprocess._PopenSelector = selectors.DefaultSelector  # type: ignore[attr-defined]
    _patch_waiting(waits, reaped)
    _patch_popen(waits)


def _restore(backend: Backend, module: Any, *names: str) -> None:
    for name in names:
        if hasattr(module, name):
            setattr(module, name, backend.original(module.__name__, name))


def _keep_exit_statuses(reaped: dict[int, int]) -> None:
    """Record what gevent's loop reaps. It reaps all children once a project has used ``gevent.subprocess`` itself."""
    import gevent.signal

    def record() -> None:
        reaped[watcher.rpid] = watcher.rstatus
        if len(reaped) > MAX_REAPED:
            del reaped[next(iter(reaped))]

    def stop_unless_worker() -> None:
        if watcher.active and not is_forking_worker():
            watcher.stop()

    watcher = gevent.get_hub().loop.child(0, ref=False)
    watcher.start(record)
    os.register_at_fork(after_in_child=stop_unless_worker)
    if os.getpid() != 1:  # in a container without an init, nobody else would reap orphans
        gevent.signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # until the next such watcher is made


def _close_at_once(waits: Waits) -> None:
    """Defer ``os.close`` only while a greenlet waits for the descriptor, since libev would then abort the process."""
    from gevent import get_hub

    deferred_close = os.close

    def close(fd: int) -> None:
        is_watched = waits.is_hub_thread() and get_hub().loop.closing_fd(fd)
        (deferred_close if is_watched else posix.close)(fd)

    os.close = close


def _patch_waiting(waits: Waits, reaped: dict[int, int]) -> None:
    def try_wait(pid: int, options: int) -> tuple[int, int]:
        try:
            return posix.waitpid(pid, options)
        except ChildProcessError:
            if pid not in reaped:
                raise
            return pid, reaped.pop(pid)

    def waitpid(pid: int, options: int, /) -> tuple[int, int]:
        if options & os.WNOHANG or not waits.can_yield():
            return try_wait(pid, options)

        found = 0, 0

        def check() -> bool:
            nonlocal found
            found = try_wait(pid, options | os.WNOHANG)
            return found[0] != 0

        time.sleep(0)  # a loop over short processes must yield too
        if not check() and not options:
            _wait_for_exit(waits, pid)
        if not found[0]:
            poll_until(check)
        return found

    def wait() -> tuple[int, int]:
        return waitpid(-1, 0)

    def system(command: Any) -> int:
        if AS_IN_CELERY.is_set:  # unlike the others, it blocks with gevent and eventlet
            return posix.system(command)
        code = subprocess.call(command, shell=True, close_fds=False)
        return -code if code < 0 else code << 8

    os.waitpid, os.wait, os.system = waitpid, wait, system


def _wait_for_exit(waits: Waits, pid: int) -> None:
    try:
        pidfd = os.pidfd_open(pid)
    except (OSError, AttributeError):  # not a single process, or there are no pidfds here: the caller polls
        return
    try:
        waits.until_ready(pidfd)
    finally:
        posix.close(pidfd)


def _patch_popen(waits: Waits) -> None:
    module: Any = subprocess
    popen = module.Popen
    wait = popen.wait

    def poll(process: Any) -> Any:
        if process.returncode is None and waits.can_yield():
            time.sleep(0)  # the caller may be spinning
        with contextlib.suppress(subprocess.TimeoutExpired):
            wait(process, 0)
        return process.returncode

    def open_pipe(fd: int, mode: str, size: int) -> Any:
        pipe = _Pipe(fd, mode)
        pipe.waits = waits
        kind = _Writer if pipe.writable() else _Reader
        return pipe if size == 0 else kind(pipe, size if size > 1 else io.DEFAULT_BUFFER_SIZE)

    popen.poll = poll
    module.io = SimpleNamespace(**{**vars(io), "open": open_pipe})
    if hasattr(popen, "_communicate"):
        popen._communicate, module._PIPE_BUF = _with_large_writes(popen._communicate), PIPE_BYTES


def _with_large_writes(communicate: Callable[..., Any]) -> Callable[..., Any]:
    """Let ``communicate`` fill the pipe in each loop iteration. At 4 KB each, a busy worker would send 1 MB/s."""

    def wrapper(process: Any, *args: Any, **kwargs: Any) -> Any:
        stdin = process.stdin
        if stdin is None or stdin.closed:
            return communicate(process, *args, **kwargs)
        with contextlib.suppress(BrokenPipeError):  # as ``communicate`` does
            stdin.flush()
        os.set_blocking(stdin.fileno(), False)
        try:
            return communicate(process, *args, **kwargs)
        finally:
            if not stdin.closed:
                os.set_blocking(stdin.fileno(), True)

    return wrapper


class _Pipe(io.FileIO):
    """A pipe to a subprocess. Its descriptor stays blocking between calls, since another program may be given it."""

    waits: Waits
    waiting = 0  # green threads
    _close_later = False
    readall = io.RawIOBase.readall  # which calls ``read``

    def read(self, size: int | None = -1, /) -> Any:
        return self.readall() if size is None or size < 0 else self._transfer(super().read, size)

    def readinto(self, buffer: Any) -> Any:
        return self._transfer(super().readinto, buffer)

    def write(self, data: Any) -> Any:
        view = memoryview(data).cast("B")
        done = self._transfer(super().write, view)
        while done is not None and done < len(view) and not self.closed and os.get_blocking(self.fileno()):
            done += self._transfer(super().write, view[done:])
        return done

    def close(self) -> None:
        """Close the pipe, but as with native threads, let a transfer that has begun finish."""
        self._close_later = True
        if not self.waiting:
            super().close()

    def _transfer(self, function: Callable[[Any], Any], argument: Any) -> Any:
        fd = self.fileno()
        if not self.waits.can_yield() or not os.get_blocking(fd):
            return function(argument)
        self.waiting += 1
        try:
            while True:
                os.set_blocking(fd, False)
                try:
                    if (result := function(argument)) is not None:
                        return result
                finally:
                    os.set_blocking(fd, True)
                self.waits.until_ready(fd, writing=self.writable())
        finally:
            self.waiting -= 1
            if self._close_later:
                self.close()


class _WaitsToClose:
    """A buffer's lock is native, so it would take a second green thread for a reentrant call, and raise."""

    raw: Any

    def close(self) -> None:
        if self.raw.waiting:
            poll_until(lambda: not self.raw.waiting)
        super().close()  # type: ignore[misc]


class _Reader(_WaitsToClose, io.BufferedReader):
    pass


class _Writer(_WaitsToClose, io.BufferedWriter):
    pass
