"""Lets tasks in green pools start processes with ``multiprocessing``, billiard, ``subprocess`` or ``os.fork``.

gevent and eventlet do not patch ``multiprocessing`` or billiard, whose pipes and locks block the whole process. Rules:

* multiprocessing's default start method is ``spawn``. A forked child would inherit the worker's connections and locks.
* If the project forks anyway, none of the inherited greenlets runs in the child (``forking``).
* A project that has named its pool keeps Python's start method, and its tasks block on pipes as they do in Celery.
"""

from __future__ import annotations

import importlib
import os
import posix
import select
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from greenworker.base.catalog import guard
from greenworker.base.named_pool import AS_IN_CELERY
from greenworker.green.backends import get_backend
from greenworker.green.forking import patch_fork
from greenworker.green.locks import patch_file_locks
from greenworker.green.spawning import set_up_django_when_spawned
from greenworker.green.subprocesses import patch_subprocesses
from greenworker.green.task_runs import run_of_slot
from greenworker.green.waits import Waits, poll_until

RECURSIVE_MUTEX = 0  # a kind of SemLock


def patch_processes(pool: str, call_when_imported: Callable[[str, Callable[[], None]], None]) -> None:
    """Patch ``os`` now, and ``multiprocessing`` through ``call_when_imported``, since most workers never import it."""
    backend = get_backend(pool)
    waits = Waits(backend)
    patch_subprocesses(backend, waits)  # first: its fork hook needs the loop that the next one destroys
    patch_fork(pool)  # the later hooks ask whether the new process is a worker
    patch_file_locks()
    for package in "multiprocessing", "billiard":
        call_when_imported(f"{package}.connection", partial(_patch_connections, package, pool, waits))
        call_when_imported(f"{package}.synchronize", partial(_patch_locks, package))
    call_when_imported("multiprocessing.context", partial(_spawn_by_default, pool))
    call_when_imported("multiprocessing.process", set_up_django_when_spawned)
    call_when_imported("multiprocessing.managers", _patch_managers)


def _spawn_by_default(pool: str) -> None:
    from multiprocessing import context

    if not guard.is_usable("multiprocessing_start"):
        return
    default: Any = context._default_context
    plain = default._default_context
    default._default_context = context.SpawnContext()  # a new one, so that a project's own choice can be told from it
    if pool == "gevent" and sys.version_info >= (3, 14):  # there, patching sets the start method to "fork"
        default.set_start_method(None, force=True)
        plain = default.get_context("fork")

    def restore() -> None:
        if default._actual_context is default._default_context:
            default._actual_context = None
        default._default_context = plain

    AS_IN_CELERY.when_set(restore)


def _must_block() -> bool:
    """Return whether the caller is a task that must not yield. Its threads still do, or a Pool's would hang it."""
    return AS_IN_CELERY.is_set and run_of_slot() is not None


def _patch_connections(package: str, pool: str, waits: Waits) -> None:
    """Make pipes wait in the hub. Writes are limited to PIPE_BUF, so that they never block on a writable pipe."""
    if not guard.is_usable(f"{package}_pipes"):
        return
    module: Any = sys.modules[f"{package}.connection"]

    def blocks(fd: int) -> bool:
        return pool == "gevent" and _must_block() and os.get_blocking(fd)  # eventlet patches ``os.read``

    def read(fd: int, size: int) -> bytes:
        if not blocks(fd):
            waits.until_ready(fd)
        return posix.read(fd, size)

    def write(fd: int, data: Any) -> int:
        if not blocks(fd):
            waits.until_ready(fd, writing=True)
        return posix.write(fd, data[: select.PIPE_BUF])

    def make_blocking(self: Any, *args: Any, **kwargs: Any) -> None:
        """A duplex pipe is made of green sockets, which are non-blocking. An unpatched process could not wait on it."""
        init(self, *args, **kwargs)
        with suppress(OSError):  # an invalid descriptor is reported when it is used
            os.set_blocking(self.fileno(), True)

    pipe = module.Connection
    init, receive, send = pipe.__init__, pipe._recv, pipe._send
    if package == "multiprocessing":  # billiard's pipes may be non-blocking on purpose
        pipe.__init__ = make_blocking
    pipe._recv = lambda self, size: receive(self, size, read)
    pipe._send = lambda self, data: send(self, data, write)
    if pool == "eventlet":
        module.wait = waits.poll


def _patch_locks(package: str) -> None:
    """Make inter-process locks wait by polling, since nothing notifies the hub when one is released."""
    if not guard.is_usable(f"{package}_locks"):
        return
    lock = sys.modules[f"{package}.synchronize"].SemLock
    make_methods = lock._make_methods

    def make_green_methods(self: Any) -> None:
        make_methods(self)
        self.acquire = _Acquirer(self._semlock).acquire

    lock._make_methods = make_green_methods
    lock.__enter__ = lambda self: self.acquire()


class _Acquirer:
    """Acquires a SemLock. A recursive one knows only the native thread that holds it, which all green threads share."""

    def __init__(self, semaphore: Any) -> None:
        self._semaphore = semaphore
        self._holder = 0

    def acquire(self, block: bool = True, timeout: float | None = None) -> bool:
        if _must_block() and self._try():  # Blocking on a taken lock could hang: a green thread may hold it.
            return True
        return poll_until(self._try, timeout if block else 0.0)

    def _try(self) -> bool:
        semaphore, thread = self._semaphore, threading.get_ident()
        is_taken = semaphore.kind == RECURSIVE_MUTEX and semaphore._is_mine() and thread != self._holder
        if is_taken or not semaphore.acquire(False):
            return False
        self._holder = thread
        return True


def _patch_managers() -> None:
    """Make a manager's server process, which is not patched, create its own native locks and queues."""
    from multiprocessing import managers

    if not guard.is_usable("multiprocessing_managers"):
        return
    registry: Any = managers.SyncManager._registry  # type: ignore[attr-defined]
    for name, (make, *others) in registry.items():
        module = "queue" if name.endswith("Queue") else "threading"
        if make is not None and make is getattr(sys.modules[module], name.removeprefix("Joinable"), None):
            registry[name] = partial(instantiate, module, name.removeprefix("Joinable")), *others


def instantiate(module: str, name: str, /, *args: Any, **kwargs: Any) -> Any:
    """Instantiate ``module.name``, resolving the name in the calling process."""
    return getattr(importlib.import_module(module), name)(*args, **kwargs)
