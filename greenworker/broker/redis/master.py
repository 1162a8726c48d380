"""Finds and follows the server that accepts writes: the master behind sentinels, or the owner of a cluster slot.

Rule: when the master is found at a new address, this process's connections to the old one are shut down. Their users
then reconnect as after any other failure. Waiting for an error is not enough: a frozen master sends none, and after
SENTINEL FAILOVER the old one accepts writes for another 10 s, which are then lost.

On a cluster, a hash tag in the key prefix puts all keys in one slot. redis-py's cluster client is not used, because it
resends commands on its own, and neither kombu nor Celery's backend works with it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import socket
import threading
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import redis.sentinel
from redis.backoff import NoBackoff
from redis.exceptions import MovedError, RedisError, ResponseError
from redis.retry import Retry

from greenworker.base.threads import LoopThread

logger = logging.getLogger(__name__)

PING_INTERVAL, PING_TIMEOUT = 1.0, 2.0  # seconds; a sentinel often fails together with the master on its machine
_sentinel: Any = redis.sentinel  # only some releases of redis-py annotate it

Node = tuple[str, int]


def has_hash_tag(prefix: str) -> bool:
    """Return whether a cluster keeps all keys that start with ``prefix`` in one slot."""
    return re.match(r"[^{]*\{[^}]+\}", prefix) is not None


def timeouts(seconds: float) -> dict[str, Any]:
    """Return redis-py's arguments for a RESP2 connection that times out and does not retry.

    With RESP3, notifications would be interleaved with replies.
    """
    return {"socket_connect_timeout": seconds, "socket_timeout": seconds, "retry": Retry(NoBackoff(), 0), "protocol": 2}


class Master:
    """Where a master is, and this process's connections to it. Safe to use from any greenlet or thread."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self._nodes = list(nodes)  # whom to ask, in this order; replaced, never mutated
        self._address: Node | None = None
        self._reset()

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._lock = threading.Lock()  # guards ``_connections``
        self._connections: weakref.WeakSet[Any] = weakref.WeakSet()

    def locate(self, timeout: float) -> Node:
        """Return the master's address. Each node gets ``timeout`` seconds. Raises OSError or RedisError."""
        if self._pid != os.getpid():  # the connections are the parent's
            self._reset()
        errors = []
        for node in self._nodes:
            try:
                address = self._ask(node, timeout)
            except (OSError, RedisError) as exc:
                errors.append(exc)
                self._nodes = sorted(self._nodes, key=node.__eq__)  # ask it last from now on
                continue
            previous, self._address = self._address, address
            if previous not in {None, address}:
                logger.warning("The Redis master has moved from %s:%d to %s:%d", *previous or (), *address)
            self._close_stale()
            return address
        raise errors[0]

    def track(self, connection: Any) -> None:
        """Shut down this redis-py connection whenever the master leaves its address."""
        with self._lock:
            self._connections.add(connection)

    def _ask(self, node: Node, timeout: float) -> Node:
        raise NotImplementedError

    def _sockets(self) -> list[tuple[Node, Any]]:
        with self._lock:
            return [((each.host, each.port), sock) for each in self._connections if (sock := each._sock)]

    def _close_stale(self) -> None:
        for address, sock in self._sockets():
            if address != self._address:
                with contextlib.suppress(OSError):  # already closed
                    sock.shutdown(socket.SHUT_RDWR)


class SentinelMaster(Master):
    """The master ``name``. While there are connections to it, a thread listens for its failover.

    ``arguments`` are those of ``redis.Redis`` for a sentinel.
    """

    def __init__(self, sentinels: Sequence[Node], name: str, arguments: Mapping[str, Any], min_others: int = 0) -> None:
        self._name, self._arguments, self._min_others = name, arguments, min_others
        super().__init__(sentinels)

    def _reset(self) -> None:
        super()._reset()
        self._thread = LoopThread("redis-sentinel", self._watch)

    def track(self, connection: Any) -> None:
        super().track(connection)
        self._thread.start()

    def _client(self, node: Node, timeout: float) -> Any:
        return _sentinel.Sentinel([node], self._min_others, {**self._arguments, **timeouts(timeout)})

    def _ask(self, node: Node, timeout: float) -> Node:
        client = self._client(node, timeout)
        with client.sentinels[0]:
            host, port = client.discover_master(self._name)
        return host, port

    def _watch(self) -> None:
        pid, thread = self._pid, self._thread

        def is_needed() -> bool:
            return pid == os.getpid() and bool(self._sockets())  # a green thread survives a fork

        while True:
            try:
                self._listen(is_needed)
            except (OSError, RedisError) as exc:  # the connections report outages; meanwhile, poll
                logger.debug("Cannot listen to the sentinels of %s: %s", self._name, exc)
            thread.pause(PING_INTERVAL)
            if not is_needed():
                return

    def _listen(self, is_needed: Callable[[], bool]) -> None:
        """Locate the master after each ``+switch-master``. Return if the sentinel is silent, or not the first now."""
        address = self.locate(PING_TIMEOUT)
        node = self._nodes[0]
        with self._client(node, PING_TIMEOUT).sentinels[0] as client, client.pubsub() as events:
            events.subscribe("+switch-master")
            while is_needed() and node == self._nodes[0]:
                if (event := events.get_message(timeout=PING_INTERVAL)) is None:
                    self._close_stale()  # those that were still connecting at the failover
                    events.ping()
                    if (event := events.get_message(timeout=PING_TIMEOUT)) is None:
                        return
                # Also once the subscription is confirmed, and if another caller got a different, maybe older answer.
                if event["type"] != "pong" or address != self._address:
                    address = self.locate(PING_TIMEOUT)


class SlotOwner(Master):
    """The cluster node that has ``key``, or ``seed`` itself if that is no cluster.

    ``make`` takes arguments for a redis-py connection, adds the login and TLS, and returns the connection.
    """

    def __init__(self, seed: Node, key: str, make: Callable[..., Any]) -> None:
        self._key, self._make = key, make
        super().__init__([seed])

    def _ask(self, node: Node, timeout: float) -> Node:
        # Only a redirection leads away from the given address: behind NAT, it may be the only one that works.
        connection, owner = self._make(host=node[0], port=node[1], **timeouts(timeout)), node
        try:
            connection.connect()
            reply = _execute(connection, "EXISTS", self._key)
            if isinstance(reply, MovedError) or str(reply).startswith("MOVED "):  # the latter with redis-py 5
                host, _, port = str(reply).split()[-1].rpartition(":")
                owner = host or node[0], int(port)
            slots = _execute(connection, "CLUSTER", "SLOTS") if owner != self._address else []
        finally:
            connection.disconnect()
        ranges = [] if isinstance(slots, ResponseError) else slots
        others = [(host.decode() if host else node[0], port) for each in ranges for host, port, *_ in each[2:]]
        self._nodes = list(dict.fromkeys([owner, *self._nodes, *others]))
        return owner


def _execute(connection: Any, *command: str) -> Any:
    connection.send_command(*command)
    try:
        return connection.read_response(disable_decoding=True)
    except ResponseError as exc:
        return exc
