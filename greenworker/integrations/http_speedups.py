"""Removes costs and limits of requests and httpx that matter only when one process makes many calls at once."""

from __future__ import annotations

import functools
import os
import queue
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from greenworker.base.named_pool import NAMED_POOL
from greenworker.green.base import Backend
from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks

if TYPE_CHECKING:
    from greenworker.integrations.drivers.threads import DriverThreads

type Proxies = Callable[[], dict[str, str]]


def cache_proxies(threads: object) -> None:
    """Search the environment for proxies only when it has changed. requests would go through it four times a call."""
    module: Any = sys.modules["urllib.request"]
    cached = _while_environment_is_unchanged(module.getproxies_environment)
    if module.getproxies is module.getproxies_environment:  # macOS also asks the system
        module.getproxies = cached
    module.getproxies_environment = cached


def _while_environment_is_unchanged(search: Proxies) -> Proxies:
    last: tuple[dict[bytes, bytes] | None, dict[str, str]] = None, {}  # one value, so that threads need no lock

    @functools.wraps(search)
    def cached() -> dict[str, str]:
        nonlocal last
        variables = getattr(os.environ, "_data", None)  # each public way to read it decodes every variable
        if variables is None:  # the project has replaced os.environ
            return search()
        searched, proxies = last
        if variables != searched:
            searched = dict(variables)
            proxies = search()
            last = searched, proxies
        return dict(proxies)

    return cached


class ConnectionStack(queue.LifoQueue[Any]):
    """The queue of a urllib3 pool. It takes no lock unless the pool was made with ``block=True``.

    Each new pool puts ten placeholders into its queue, and takes them out when it closes. With green locks, that is 200
    Python calls. A pool that blocks says so with its first ``get``, before any connection can be on its way back.
    """

    _may_block = False

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        if block or self._may_block:
            self._may_block = True
            return super().get(block, timeout)
        try:
            return self.queue.pop()
        except IndexError:
            raise queue.Empty from None

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        if self._may_block or len(self.queue) >= self.maxsize:
            super().put(item, block, timeout)
        else:
            self.queue.append(item)


def use_connection_stack(threads: object) -> None:
    """Give urllib3's new pools a ConnectionStack. Version 1 keeps its own kind of queue."""
    pool_class = sys.modules["urllib3.connectionpool"].ConnectionPool
    if pool_class.QueueCls is queue.LifoQueue:
        pool_class.QueueCls = ConnectionStack


class NativePolling:
    """The part of the module ``select`` that checks an idle connection. A green poll yields even without a timeout."""

    def __init__(self, backend: Backend) -> None:
        self.poll = backend.original("select", "poll")
        self.POLLIN = backend.original("select", "POLLIN")

    def is_readable(self, sock: Any) -> bool:
        poll = self.poll()
        poll.register(sock.fileno(), self.POLLIN)
        return bool(poll.poll(0))


def poll_without_yielding(threads: DriverThreads, package: str = "httpcore") -> None:
    """Keep httpcore from yielding for each idle connection, while all other calls wait for its pool's lock."""
    vars(sys.modules[f"{package}._utils"])["select"] = NativePolling(threads.backend)


def poll_httpcore2_without_yielding(threads: DriverThreads) -> None:
    poll_without_yielding(threads, "httpcore2")


def poll_urllib3_without_yielding(threads: DriverThreads) -> None:
    """Check an idle connection with one system call. A green poll is a tenth of the CPU time of a whole request."""
    module: Any = sys.modules["urllib3.connection"]
    if not hasattr(module, "wait_for_read"):  # version 1
        return
    original, polling = module.wait_for_read, NativePolling(threads.backend)

    def wait_for_read(sock: Any, timeout: float | None = None) -> bool:
        return polling.is_readable(sock) if timeout == 0 else bool(original(sock, timeout))

    module.wait_for_read = wait_for_read


def lift_default_limit(threads: object, package: str = "httpx") -> None:
    """Let a Client without ``limits`` open a connection for each task, as its copies in prefork's children would.

    An AsyncClient keeps its limit, which is all that holds back one task's ``asyncio.gather`` of thousands of calls.
    So does any client of a project that has named its pool, where the limit may be protecting a service.
    """
    httpx: Any = sys.modules[package]
    default = httpx._config.DEFAULT_LIMITS
    lifted = httpx.Limits(**{**vars(default), "max_connections": None})
    lifted_pools: WeakSet[Any] = WeakSet()

    def init(original: Method, transport: Any, /, *args: Any, **kwargs: Any) -> None:
        if args or NAMED_POOL.is_set or kwargs.get("limits", default) is not default:
            original(transport, *args, **kwargs)
            return
        original(transport, **{**kwargs, "limits": lifted})
        lifted_pools.add(transport._pool)

    def restore() -> None:
        for pool in lifted_pools:
            pool._max_connections = default.max_connections

    install_hooks(package, MethodHook("HTTPTransport", "__init__", init))
    NAMED_POOL.when_set(restore)


def lift_httpx2_default_limit(threads: object) -> None:
    lift_default_limit(threads, "httpx2")
