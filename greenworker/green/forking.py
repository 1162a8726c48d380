"""What a forked process does with the event loop that it inherits. None of the parent's greenlets may run in it.

* A process that a task forks gets a new loop, because the old one is in the middle of running other tasks. Its sockets
  are moved to the new loop.
* The fork server and its children keep the loop, so that the queues, locks and sockets that the app created at import
  still work. That is safe because no task has run yet.
* So do the template and the workers that it forks. There, the threads that libraries restart after a fork keep running.
"""

from __future__ import annotations

import gc
import importlib
import os
import posix
import stat
import time
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any

from greenlet import getcurrent, greenlet

from greenworker.green.base import Backend
from greenworker.green.hub_process import HUB_PROCESS
from greenworker.green.switches import switches
from greenworker.green.unpatching import is_undone, referrers

READ, WRITE = 1, 2  # libev's events
SOCKET_SLOTS = ("hub", "_read_event", "_write_event")  # of gevent's sockets


class _ForkState:
    keeps_hub = False  # true during ``fork_keeping_hub``; ``os.register_at_fork`` cannot pass arguments
    find_watchers: Callable[[Any], list[Any]] | None = None  # set during ``fork_worker``


def patch_fork(pool: str) -> None:
    """Make every fork leave the parent's greenlets behind."""
    os.register_at_fork(after_in_child=partial(_abandon_greenlets, pool))


def is_forking_worker() -> bool:
    """Return whether the current fork comes from ``fork_worker``."""
    return _ForkState.find_watchers is not None


def _abandon_greenlets(pool: str) -> None:
    """Start a forked child with a fresh event loop.

    The parent's greenlets are frozen: if they were garbage-collected, their ``finally`` clauses would run in the child.
    """
    if _ForkState.find_watchers is not None:  # now, because the hooks of libraries follow, and may enter the loop
        HUB_PROCESS.pid = os.getpid()
        if pool == "gevent":
            import gevent

            gevent.reinit()
            _stop_watchers(_ForkState.find_watchers(gevent.get_hub().loop), ("io", "timer"))
    gc.freeze()
    if pool == "eventlet":  # its sockets and locks look up the hub whenever they wait
        from eventlet import hubs

        hubs.use_hub()
    elif not _ForkState.keeps_hub:
        from gevent.hub import _get_hub, set_hub

        hub = _get_hub()  # ``get_hub`` would create one
        if hub is not None:
            hub.loop.reinit()
            hub.loop.destroy()
            set_hub(None)
            _move_sockets_when_used(hub)
            if not is_undone():
                os.dup2, os.fdopen = partial(_use_as_file, os.dup2), partial(_use_as_file, os.fdopen)


def _move_sockets_when_used(old_hub: Any) -> None:
    """Make gevent's sockets move their watchers to the new loop on first use. Finding them would scan the heap."""
    from gevent import get_hub
    from gevent.socket import socket as green_socket

    hub_slot, read_slot, write_slot = (getattr(green_socket, name) for name in SOCKET_SLOTS)

    def get(slot: Any, socket: Any) -> Any:
        if hub_slot.__get__(socket) is old_hub and read_slot.__get__(socket) is not None:
            _ABANDONED.append((read_slot.__get__(socket), write_slot.__get__(socket)))
            hub, descriptor = get_hub(), socket._sock.fileno()
            socket.hub = hub
            socket._read_event = hub.loop.io(descriptor, READ) if descriptor >= 0 else None
            socket._write_event = hub.loop.io(descriptor, WRITE) if descriptor >= 0 else None
        return slot.__get__(socket)

    for name in SOCKET_SLOTS:
        slot = getattr(green_socket, name)
        setattr(green_socket, name, property(partial(get, slot), slot.__set__))


def _use_as_file(function: Callable[..., Any], fd: int, *args: Any, **kwargs: Any) -> Any:
    """Call ``function``, first making ``fd`` blocking if it is a socket. Airflow sends a task's output through sockets.

    Green sockets are non-blocking underneath, so a file would lose what does not fit into the buffer. This cannot be
    done for all inherited sockets, because the parent shares their mode.
    """
    if stat.S_ISSOCK(os.fstat(fd).st_mode):
        os.set_blocking(fd, True)
    return function(fd, *args, **kwargs)


_ABANDONED: list[object] = []  # watchers of a destroyed loop, whose finalizers would fail


def fork_keeping_hub(backend: Backend, *, again: bool = False) -> int:
    """Like an unpatched ``os.fork``: everything open stays usable, and threads that wait for I/O or a timer end.

    ``again`` means that this process came from such a fork, and has not entered its loop since.
    """
    is_gevent = backend.name == "gevent"
    if is_gevent and not again:
        # The first connection would import this. Patching it reads all of sys.modules, which would copy their pages.
        importlib.import_module("gevent.resolver.thread")
        time.sleep(1e-6)  # a timer resumes this greenlet, so the hub has no callback half done
    gc.freeze()  # or every collection would copy the pages that the two processes share
    _ForkState.keeps_hub = True
    try:
        pid = posix.fork()
    finally:
        _ForkState.keeps_hub = False
    if pid == 0 and is_gevent:
        import gevent

        gevent.reinit()
        if not again:
            _stop_watchers(referrers(gevent.get_hub().loop), ("io", "timer", "child"))
    return pid


def fork_worker(backend: Backend, *, again: bool) -> int:
    """Like ``fork_keeping_hub``, for a process that stays patched, and is or forks a worker.

    ``again`` means that this process came from such a fork, so that its frozen objects need not be searched.
    """
    if backend.name == "gevent":
        importlib.import_module("gevent.resolver.thread")  # as above
    _ForkState.keeps_hub = True
    _ForkState.find_watchers = gc.get_referrers if again else referrers
    try:
        return posix.fork()
    finally:
        _ForkState.keeps_hub = False
        _ForkState.find_watchers = None


def other_green_threads(backend: Backend) -> list[FrameType | None]:
    """Return where each green thread but the caller is waiting, or None for one that has no frame yet."""
    if not backend.green:
        return []
    time.sleep(0.001)  # lets those start that have only been spawned
    hub = backend.hub()
    greenlets = [each for each in gc.get_objects() if issubclass(type(each), greenlet)]
    return [each.gr_frame for each in greenlets if each.parent is hub and not each.dead]


def _stop_watchers(objects: list[Any], names: tuple[str, ...]) -> None:
    for each in objects:
        kind = type(each)
        if kind.__name__ in names and kind.__module__.startswith("gevent."):
            each.stop()


class MainInterrupter:
    """Raises exceptions in the greenlet that creates it, or in the main thread, on behalf of a signal handler.

    That greenlet may have switched to one of its own, as Playwright's sync API does. The exception is then raised
    there, as in an unpatched process. Otherwise that one would go on waiting in the hub, and could not be used again.
    """

    def __init__(self, backend: Backend) -> None:
        self._main = self._active = getcurrent()  # the second is the one of its greenlets that ran last
        self._hub = backend.hub() if backend.green else None
        self._caller = backend.make_caller() if backend.green else None
        if backend.green:
            switches.add(self._on_switch)

    def _on_switch(self, origin: Any, target: Any) -> None:
        ancestor = target
        while ancestor is not None and ancestor is not self._hub and ancestor is not self._main:
            ancestor = ancestor.parent
        if ancestor is self._main:  # green threads descend from the hub
            self._active = target

    def throw(self, exc: BaseException, admit: Callable[[], bool]) -> None:
        """Raise ``exc`` now, or from the hub if the greenlet is waiting, provided that ``admit()`` is true then."""
        if self._caller is not None and getcurrent() is not self._active:
            self._caller.call(lambda: admit() and self._active.throw(exc))
        elif admit():
            raise exc
