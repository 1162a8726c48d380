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
from greenworker.broker.redis.keys import DEFAULT_LAYOUT, Layout, bindings_key, permanent_bindings_key
from greenworker.broker.redis.scripts import BIND, ScriptCall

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
