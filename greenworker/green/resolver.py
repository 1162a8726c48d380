"""Looks up host names for gevent, so that a slow or hanging name server delays only the tasks that wait for it.

gevent makes every lookup in its one pool of ten threads. At 50 ms each, that allows 200 connections a second, and ten
tasks that ask for a host that hangs stall all others, including connections to the broker and the database. eventlet
needs none of this: it asks the name server over green sockets.
"""

from __future__ import annotations

import _socket
import copy
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from gevent import get_hub, spawn
from gevent.threadpool import ThreadPool

MAX_THREADS = 256  # so this many different lookups have to hang before another waits. Idle threads exit after 5 s


def patch_resolver() -> None:
    """Give gevent's default resolver another pool. One that a project chooses instead stays as it is."""
    from gevent.resolver.thread import Resolver  # importing it calls this function

    init = Resolver.__init__

    def init_with_lookups(resolver: Any, hub: Any = None) -> None:
        init(resolver, hub)
        resolver.pool = Lookups(hub or get_hub())

    Resolver.__init__ = init_with_lookups


class Lookups:
    """Gives each lookup a thread. Equal lookups that overlap share one, and its answer. Nothing is cached."""

    def __init__(self, hub: Any) -> None:
        self._threads = ThreadPool(MAX_THREADS, hub)
        self._running: dict[str, Any] = {}

    def apply(self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: Any = None) -> Any:
        """Return the result of a function of ``_socket``, or raise its error."""
        call = partial(function, *args, **(kwargs or {}))
        if get_hub() is not self._threads.hub or (function is _socket.getaddrinfo and args and _is_address(args[0])):
            return call()
        key = f"{os.getpid()} {call.func} {args} {kwargs}"  # a fork has none of the threads
        if key not in self._running:
            self._running[key] = spawn(self._look_up, key, call)  # it goes on if this caller is interrupted
        outcome = copy.copy(self._running[key].get())  # callers change the list, and an error's traceback
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def _look_up(self, key: str, call: Callable[[], Any]) -> Any:
        try:
            return self._threads.apply(_outcome, (call,))
        finally:
            del self._running[key]


def _outcome(call: Callable[[], Any]) -> Any:
    try:
        return call()
    except Exception as exc:  # each caller raises it. gevent would also print it
        return exc


def _is_address(host: object) -> bool:
    """Return whether ``host`` is an IP address, for which no name server is asked."""
    if isinstance(host, str):
        with suppress(OSError, ValueError):
            return bool(_socket.inet_pton(_socket.AF_INET6 if ":" in host else _socket.AF_INET, host))
    return False
