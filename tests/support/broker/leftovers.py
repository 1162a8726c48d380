"""Lists what exists on a broker, to detect leaked queues and keys."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest
import redis


def leftovers(request: pytest.FixtureRequest, url: str, *, lasting: bool = False) -> Callable[[], set[str]]:
    """Return a function that lists a virtual host's queues or a Redis database's keys. ``lasting`` omits keys with a
    TTL.
    """
    vhost = url.rpartition("/")[2]
    if url.startswith("amqp"):
        server = request.getfixturevalue("rabbitmq_session")
        names = f'[binary_to_list(element(4, amqqueue:get_name(Q))) || Q <- rabbit_amqqueue:list(<<"{vhost}">>)].'
        return lambda: set(json.loads(server.evaluate(names)))
    client = redis.Redis.from_url(url)
    return lambda: {key.decode() for key in client.scan_iter() if not lasting or client.ttl(key) == -1}
