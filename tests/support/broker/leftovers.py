"""Lists what exists on a broker, to detect leaked queues and keys."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable

import pytest
import redis

KEEPERS_QUEUE = re.compile(r"celery_delayed_keeper\.[0-9a-f]{8}")


def leftovers(request: pytest.FixtureRequest, url: str, *, lasting: bool = False) -> Callable[[], set[str]]:
    """Return a function that lists a virtual host's queues or a Redis database's keys. ``lasting`` omits keys with a
    TTL. The queue for the workers' token (broker/amqp/keeper) appears at any time and expires, so it is left out.
    """
    vhost = url.rpartition("/")[2]
    if url.startswith("amqp"):
        server = request.getfixturevalue("rabbitmq_session")
        names = f'[binary_to_list(element(4, amqqueue:get_name(Q))) || Q <- rabbit_amqqueue:list(<<"{vhost}">>)].'
        return lambda: _without_keepers_queue(json.loads(server.evaluate(names)))
    client = redis.Redis.from_url(url)
    return lambda: {key.decode() for key in client.scan_iter() if not lasting or client.ttl(key) == -1}


def _without_keepers_queue(names: Iterable[str]) -> set[str]:
    return {name for name in names if not KEEPERS_QUEUE.fullmatch(name)}
