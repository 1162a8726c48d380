"""Finds and follows the server that accepts writes: the master behind sentinels, or the owner of a cluster slot.

Rule: when the master is found at a new address, this process's connections to the old one are shut down. Their users
then reconnect as after any other failure. Waiting for an error is not enough: a frozen master sends none, and after
SENTINEL FAILOVER the old one accepts writes for another 10 s, which are then lost.

On a cluster, a hash tag in the key prefix puts all keys in one slot. redis-py's cluster client is not used, because it
resends commands on its own, and neither kombu nor Celery's backend works with it.
"""

from __future__ import annotations

import _socket
import contextlib
import logging
import os
import re
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import redis.sentinel
from redis.backoff import NoBackoff
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import MovedError, RedisError, ResponseError
from redis.retry import Retry

from greenworker.base.threads import LoopThread

logger = logging.getLogger(__name__)

PING_INTERVAL, SENTINEL_TIMEOUT = 5.0, 2.0  # seconds
FAILOVER_TIMEOUT = 10.0  # seconds after which a failover without a new master counts as aborted
REDIS_PY = tuple(int(part) for part in redis.__version__.split(".")[:2])
RESP2 = {} if REDIS_PY < (5, 0) else {"protocol": 2}  # redis-py 4 has no other, and no such argument
_sentinel: Any = redis.sentinel  # only some releases of redis-py annotate it

type Node = tuple[str, int]


def has_hash_tag(prefix: str) -> bool:
    """Return whether a cluster keeps all keys that start with ``prefix`` in one slot."""
    return re.match(r"[^{]*\{[^}]+\}", prefix) is not None


def timeouts(seconds: float) -> dict[str, Any]:
    """Return redis-py's arguments for a RESP2 connection that times out and does not retry.

    With RESP3, notifications would be interleaved with replies.
    """
    return {"socket_connect_timeout": seconds, "socket_timeout": seconds, "retry": Retry(NoBackoff(), 0), **RESP2}


class Connections:
    """A set of this process's redis-py connections. Safe to use from any greenlet or thread."""

    def __init__(self) -> None:
        # No lock, which a fork could inherit in its locked state: each use is a single call into C.
        self._references: set[weakref.ref[Any]] = set()

    def add(self, connection: Any) -> None:
        self._references.add(weakref.ref(connection, self._references.discard))

    def sockets(self) -> list[tuple[Node, Any]]:
        """Return the address and socket of each open connection, except those inherited from a parent process."""
        pid = os.getpid()
        ours = [each for reference in self._references.copy() if (each := reference()) and each.pid == pid]
        return [((each.host, each.port), sock) for each in ours if (sock := each._sock)]

    def shut_down(self, is_stale: Callable[[Node], bool]) -> None:
        """Make the connections to some addresses fail at once, including calls that are waiting for a reply."""
        for address, sock in self.sockets():
            if is_stale(address):
                # Not sock.shutdown: that first removes the TLS layer, and another thread could send plain text.
                with (
                    contextlib.suppress(OSError),  # already closed
                    contextlib.closing(_socket.socket(fileno=os.dup(sock.fileno()))) as plain,
                ):
                    plain.shutdown(_socket.SHUT_RDWR)


class Master:
    """Where a master is, and this process's connections to it. Safe to use from any greenlet or thread."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self._nodes = list(nodes)  # whom to ask, in this order; replaced, never mutated
        self._address: Node | None = None
        self._connections = Connections()

    def locate(self, timeout: float) -> Node:
        """Return the master's address. Each node gets ``timeout`` seconds. Raises OSError or RedisError."""
        errors: list[Exception] = []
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
            self._connections.shut_down(self._is_stale)
            return address
        raise self._error(errors)

    def track(self, connection: Any) -> None:
        """Shut down this redis-py connection whenever the master leaves its address."""
        self._connections.add(connection)

    def _ask(self, node: Node, timeout: float) -> Node:
        raise NotImplementedError

    def _error(self, errors: Sequence[Exception]) -> Exception:
        return errors[0]

    def _is_stale(self, address: Node) -> bool:
        return address != self._address


class SentinelMaster(Master):
    """The master ``name``. While there are connections to it, a thread for each sentinel listens for its failover.

    A replica is promoted about a second before ``+switch-master``, and what the old master accepts in that second is
    lost. So it is left as soon as the failover begins, which only the sentinel that leads it announces.

    ``arguments`` are those of ``redis.Redis`` for a sentinel.
    """

    def __init__(self, sentinels: Sequence[Node], name: str, arguments: Mapping[str, Any], min_others: int = 0) -> None:
        super().__init__(sentinels)
        self._name, self._arguments, self._min_others = name, arguments, min_others
        self._threads: list[LoopThread] = []
        self._pid = 0  # of the process that created the threads
        self._retiring: tuple[Node | None, float] = None, 0.0  # the master being replaced, and a monotonic deadline

    def locate(self, timeout: float) -> Node:
        address = super().locate(timeout)
        if self._is_stale(address):
            raise RedisConnectionError(f"the sentinels are replacing the master {self._name!r}")
        return address

    def track(self, connection: Any) -> None:
        super().track(connection)
        if self._pid != os.getpid():
            self._pid = os.getpid()
            self._threads = [
                LoopThread("redis-sentinel", partial(self._watch, node, self._pid)) for node in self._nodes
            ]
        for thread in self._threads:
            thread.start()

    def _is_stale(self, address: Node) -> bool:
        retiring, deadline = self._retiring
        return super()._is_stale(address) or (address == retiring and time.monotonic() < deadline)

    def _error(self, errors: Sequence[Exception]) -> Exception:
        error: Exception = _sentinel.MasterNotFoundError("; ".join(map(str, errors)))
        return error

    def _client(self, node: Node, timeout: float) -> Any:
        return _sentinel.Sentinel([node], self._min_others, {**self._arguments, **timeouts(timeout)})

    def _ask(self, node: Node, timeout: float) -> Node:
        client = self._client(node, timeout)
        with client.sentinels[0]:
            host, port = client.discover_master(self._name)
        self._nodes = sorted(self._nodes, key=node.__ne__)  # they may disagree for a moment, so stay with one
        return host, port

    def _watch(self, node: Node, pid: int) -> None:
        """Listen to one sentinel, and reconnect to it, until nothing needs the master."""
        while pid == os.getpid():  # a green thread survives a fork
            try:
                with self._client(node, SENTINEL_TIMEOUT).sentinels[0] as client, client.pubsub() as events:
                    events.subscribe("+elected-leader", "+switch-master")
                    while self._handle_next(node, events) and pid == os.getpid():
                        pass
            except (OSError, RedisError) as exc:  # there are other sentinels, and the connections report outages
                logger.debug("Cannot listen to the sentinel %s:%d: %s", *node, exc)
                time.sleep(SENTINEL_TIMEOUT)
            if not self._is_in_use():
                return

    def _handle_next(self, node: Node, events: Any) -> bool:
        """Wait for an event and handle it. Return False if the sentinel is silent, or nothing needs the master."""
        event = events.get_message(timeout=PING_INTERVAL)
        if event is None:
            self._connections.shut_down(self._is_stale)  # those that were still connecting at the failover
            events.ping()
            event = events.get_message(timeout=SENTINEL_TIMEOUT)
            if event is None or not self._is_in_use():
                return False
        data = event["data"]
        words = (data.decode() if isinstance(data, bytes) else str(data)).split()
        if words[:2] == ["master", self._name]:  # +elected-leader
            self._retiring = (words[2], int(words[3])), time.monotonic() + FAILOVER_TIMEOUT
            self._connections.shut_down(self._is_stale)
        elif words[:1] == [self._name]:  # +switch-master
            self._nodes = sorted(self._nodes, key=node.__ne__)
            super().locate(SENTINEL_TIMEOUT)
        elif event["type"] == "subscribe" and data == 2:  # both channels; an event may have been missed
            super().locate(SENTINEL_TIMEOUT)
        return True

    def _is_in_use(self) -> bool:
        return bool(self._connections.sockets()) or time.monotonic() < self._retiring[1]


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
