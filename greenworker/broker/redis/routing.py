"""Exchanges on Redis: binding queues in kombu's binding tables, and routing messages to queues.

An exchange's binding table is a set. Each member consists of a routing key, a pattern and a queue. The pattern is a
regular expression for topic exchanges and empty otherwise, so direct and fanout exchanges look the same.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable

from kombu.transport.virtual.exchange import TopicExchange

from greenworker.broker.delivery import Binding, QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.broker.redis.connection import RedisConnection
from greenworker.broker.redis.keys import (
    DEFAULT_LAYOUT,
    Layout,
    bindings_key,
    fanout_channel,
    permanent_bindings_key,
    queue_key,
)
from greenworker.broker.redis.message import priority_of
from greenworker.broker.redis.scripts import BIND, ScriptCall
from greenworker.errors import PublishError

FANOUT = "fanout"


def bind_calls(queue: QueueSpec, layout: Layout = DEFAULT_LAYOUT) -> list[ScriptCall]:
    """Return the calls that bind ``queue`` to its exchanges, other than the default exchange and fanout exchanges.

    The queue itself needs no declaration on Redis.
    """
    return [_bind_call(queue.name, binding, layout) for binding in queue.bindings if binding.exchange_type != FANOUT]


def _bind_call(queue: str, binding: Binding, layout: Layout) -> ScriptCall:
    pattern = topic_pattern(binding.routing_key) if binding.exchange_type == "topic" else ""
    member = layout.separator.join((binding.routing_key, pattern, queue))
    return BIND([bindings_key(binding.exchange), permanent_bindings_key(binding.exchange)], member)


def topic_pattern(routing_key: str) -> str:
    """Return kombu's regular expression for a topic binding."""
    return str(TopicExchange(None).key_to_pattern(routing_key))  # type: ignore[no-untyped-call]


def matching_queues(bindings: Iterable[bytes], routing_key: str, layout: Layout = DEFAULT_LAYOUT) -> list[str]:
    """Return the queues to which an exchange with these bindings routes ``routing_key``."""
    queues: dict[str, None] = {}
    for binding in bindings:
        key, pattern, queue = binding.decode().split(layout.separator)
        if _compiled(pattern).match(routing_key) if pattern else key == routing_key:
            queues[queue] = None
    return sorted(queues)


@functools.lru_cache(maxsize=1000)
def _compiled(pattern: str) -> re.Pattern[str]:
    return re.compile(pattern)


def list_ttl(message: Outgoing) -> int:
    """Return the TTL of the message's list in milliseconds, from the queue's ``x-expires``, or 0 for none."""
    arguments = message.queue.arguments if message.queue is not None else {}
    return int(arguments.get("x-expires") or 0)


class Router:
    """Routes the messages of one batch, looking up each exchange and routing key only once."""

    def __init__(self, conn: RedisConnection, timeout: float) -> None:
        self._conn = conn
        self._timeout = timeout
        self._cache: dict[tuple[str, str, str | None], list[str]] = {}

    def route(self, message: Outgoing) -> tuple[list[str], str]:
        """Return the keys of the lists that ``message`` goes to, and its channel if it is broadcast instead ("": not).

        Raise PublishError if it is mandatory and unroutable. Also raises CONNECTION_ERRORS and ResponseError.
        """
        spec = message.queue
        if not message.exchange:
            queues = [message.routing_key]
        elif FANOUT in (message.exchange_type, spec.exchange_type if spec else ""):
            return [], fanout_channel(self._conn.database, message.exchange, message.routing_key)
        else:
            target = (message.exchange, message.routing_key, spec.name if spec else None)
            if target not in self._cache:
                self._cache[target] = self._look_up(message)
            queues = self._cache[target]
        priority = priority_of(message.envelope.properties)
        return [queue_key(queue, priority, self._conn.layout) for queue in queues], ""

    def _look_up(self, message: Outgoing) -> list[str]:
        for call in bind_calls(message.queue, self._conn.layout) if message.queue is not None else ():
            self._conn.execute(call, self._timeout)
        bindings = self._conn.execute(("SMEMBERS", bindings_key(message.exchange)), self._timeout)
        queues = matching_queues(bindings, message.routing_key, self._conn.layout)
        if not queues and message.mandatory:
            raise PublishError(
                f"not published: no queue is bound to exchange {message.exchange!r}, "
                f"routing key {message.routing_key!r}: declare or bind one"
            )
        return queues
