"""Lets tasks in green pools start processes with ``multiprocessing``, ``ProcessPoolExecutor`` or ``os.fork``.

gevent and eventlet patch ``subprocess`` but not ``multiprocessing``, whose pipes and locks block the whole process.
Rules:

* The default start method is ``spawn``. A forked child would inherit the worker's connections and locks.
* If the project forks anyway, none of the inherited greenlets runs in the child (``forking``).
* Only the main thread's event loop is notified when a child exits. Other native threads use the unpatched functions.
"""

from __future__ import annotations

import importlib
import math
import os
import posix
import select
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from greenworker.green.forking import patch_fork

MIN_POLL_INTERVAL, MAX_POLL_INTERVAL = 0.001, 0.05  # seconds

Wait = Callable[[Any], object]


def patch_processes(pool: str, call_when_imported: Callable[[str, Callable[[], None]], None]) -> None:
    """Patch ``os`` now, and ``multiprocessing`` through ``call_when_imported``, since most workers never import it."""
    thread_ident = _native_ident(pool)
    main_thread = thread_ident()

    def is_main_thread() -> bool:
        return bool(thread_ident() == main_thread)

    patch_fork(pool)
    os.system = partial(_system, is_main_thread)
    os.waitpid = partial(_waitpid, os.waitpid, is_main_thread)
    os.wait = partial(os.waitpid, -1, 0)
    call_when_imported("multiprocessing.context", partial(_spawn_by_default, pool))
    call_when_imported("multiprocessing.connection", partial(_patch_connections, pool))
    call_when_imported("multiprocessing.synchronize", _patch_locks)
    call_when_imported("multiprocessing.managers", _patch_managers)
    if pool == "gevent":
        call_when_imported("multiprocessing.util", partial(_watch_children, is_main_thread))
    else:
        call_when_imported("multiprocessing.resource_tracker", _patch_resource_tracker)


def _native_ident(pool: str) -> Any:
    if pool == "gevent":
        from gevent.monkey import get_original

        return get_original("_thread", "get_ident")
    from eventlet import patcher

    return patcher.original("_thread").get_ident


def _system(is_main_thread: Callable[[], bool], command: str) -> int:
    """A cooperative ``os.system``."""
    if not is_main_thread():
        return posix.system(command)
    code = subprocess.call(command, shell=True, close_fds=False)
    return -code if code < 0 else code << 8


def _waitpid(
    waitpid: Callable[[int, int], tuple[int, int]], is_main_thread: Callable[[], bool], pid: int, options: int
) -> tuple[int, int]:
    """A cooperative ``os.waitpid``, which works however the child was started."""
    found = 0, 0

    def check() -> bool:
        nonlocal found
        found = waitpid(pid, options | os.WNOHANG)
        return found[0] != 0

    if options & os.WNOHANG or not is_main_thread():
        return waitpid(pid, options)
    _poll_until(check, None)
    return found


# --- multiprocessing ------------------------------------------------------------------------------------------------


def _spawn_by_default(pool: str) -> None:
    from multiprocessing import context

    default: Any = context._default_context
    default._default_context = default.get_context("spawn")
    if pool == "gevent" and sys.version_info >= (3, 14):  # there, patching sets the start method to "fork"
        default.set_start_method(None, force=True)


def _patch_connections(pool: str) -> None:
    """Make pipes wait in the hub. Writes are limited to PIPE_BUF, so that they never block on a writable pipe."""
    from multiprocessing import connection

    wait_read, wait_write = _wait_functions(pool)

    def read(fd: int, size: int) -> bytes:
        wait_read(fd)
        return posix.read(fd, size)

    def write(fd: int, data: Any) -> int:
        wait_write(fd)
        return posix.write(fd, data[: select.PIPE_BUF])

    pipe: Any = connection.Connection
    receive, send = pipe._recv, pipe._send
    pipe._recv = lambda self, size: receive(self, size, read)
    pipe._send = lambda self, data: send(self, data, write)
    if pool == "eventlet":
        module: Any = connection
        module.wait = wait_read


def _wait_functions(pool: str) -> tuple[Wait, Wait]:
    """Return two functions, which wait until a descriptor is readable and writable, respectively."""
    if pool == "gevent":
        from gevent.socket import wait_read, wait_write

        return wait_read, wait_write
    from eventlet import patcher

    native_poll = patcher.original("select").poll
    return partial(_wait, native_poll, select.POLLIN), partial(_wait, native_poll, select.POLLOUT)


def _wait(native_poll: Callable[[], Any], event: int, objects: Any, timeout: float | None = None) -> list[Any]:
    """Return those of ``objects`` (a list, or one descriptor) that are ready.

    This polls, because eventlet allows only one waiting greenlet per descriptor. With POLLIN it is equivalent to
    ``multiprocessing.connection.wait``.
    """
    poll = native_poll()
    objects = [objects] if isinstance(objects, int) else objects
    by_fd = {each if isinstance(each, int) else each.fileno(): each for each in objects}
    for fd in by_fd:
        poll.register(fd, event)
    found: list[Any] = []

    def check() -> bool:
        found.extend(by_fd[fd] for fd, _ in poll.poll(0))
        return bool(found)

    _poll_until(check, timeout)
    return found


def _poll_until(condition: Callable[[], bool], timeout: float | None) -> bool:
    """Poll ``condition`` at growing intervals, yielding in between. Return False if ``timeout`` expires first."""
    deadline = math.inf if timeout is None else time.monotonic() + timeout
    interval = MIN_POLL_INTERVAL
    time.sleep(0)  # always yield, in case the caller is spinning with a timeout of zero
    while not condition():
        remaining = deadline - time.monotonic()
        if remaining <= 0:
            return False
        time.sleep(min(interval, remaining))
        interval = min(2 * interval, MAX_POLL_INTERVAL)
    return True


def _patch_locks() -> None:
    """Make inter-process locks wait by polling, since nothing notifies the hub when one is released."""
    from multiprocessing import synchronize

    lock: Any = synchronize.SemLock
    make_methods = lock._make_methods

    def make_green_methods(self: Any) -> None:
        make_methods(self)
        self.acquire = partial(_acquire, self._semlock)

    lock._make_methods = make_green_methods
    lock.__enter__ = lambda self: self.acquire()


def _acquire(semaphore: Any, block: bool = True, timeout: float | None = None) -> bool:
    return _poll_until(partial(semaphore.acquire, False), timeout if block else 0.0)


def _patch_managers() -> None:
    """Make a manager's server process, which is not patched, create its own native locks and queues."""
    from multiprocessing import managers

    registry: Any = managers.SyncManager._registry  # type: ignore[attr-defined]
    for name, (make, *others) in registry.items():
        module = "queue" if name.endswith("Queue") else "threading"
        if make is getattr(sys.modules[module], name.removeprefix("Joinable"), None):
            registry[name] = partial(instantiate, module, name.removeprefix("Joinable")), *others


def instantiate(module: str, name: str, *args: Any) -> Any:
    """Instantiate ``module.name``, resolving the name in the calling process."""
    return getattr(importlib.import_module(module), name)(*args)


def _patch_resource_tracker() -> None:
    """Give the resource tracker the unpatched ``os``.

    All tasks write to its one pipe, and eventlet's ``os.write`` allows only one waiting greenlet. Each write is a
    single line.
    """
    from multiprocessing import resource_tracker

    from eventlet import patcher

    module: Any = resource_tracker
    module.os = patcher.original("os")


def _watch_children(is_main_thread: Callable[[], bool]) -> None:
    """Register each child with gevent, whose loop reaps all children but discards the exit status of unknown ones."""
    from multiprocessing import util

    from gevent.os import fork_and_watch

    module: Any = util
    spawn = module.spawnv_passfds

    def spawn_and_watch(*args: Any) -> int:
        return int(fork_and_watch(fork=partial(spawn, *args)) if is_main_thread() else spawn(*args))

    module.spawnv_passfds = spawn_and_watch
