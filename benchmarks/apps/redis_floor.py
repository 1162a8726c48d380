"""The floor on Redis: a script takes a hundred messages at once and keeps them as unacked, a greenlet runs for each, a
pipeline settles them. Nothing of a worker beside that: no task, no lease that is renewed, no limits.

The keys are those of kombu's transport. Run as ``python -m gevent.monkey --module benchmarks.apps.redis_floor``.
"""

from __future__ import annotations

import base64
import json
import time
from typing import Any

import gevent
import redis

from benchmarks.work import BROKER, tally

BATCH = 100
QUEUE, UNACKED, UNACKED_INDEX = "celery", "unacked", "unacked_index"
TAKE = """
local taken = redis.call('RPOP', KEYS[1], ARGV[1]) or {}
for _, message in ipairs(taken) do
  local tag = cjson.decode(message)['properties']['delivery_tag']
  redis.call('HSET', KEYS[2], tag, '[' .. message .. ', "", "' .. KEYS[1] .. '"]')
  redis.call('ZADD', KEYS[3], ARGV[2], tag)
end
return taken
"""

client = redis.Redis.from_url(BROKER)
script = client.register_script(TAKE)


def take() -> list[dict[str, Any]]:
    taken = script(keys=[QUEUE, UNACKED, UNACKED_INDEX], args=[BATCH, time.time()])
    return [json.loads(raw) for raw in taken]


def arguments_of(message: dict[str, Any]) -> Any:
    arguments, _, _ = json.loads(base64.b64decode(message["body"]))
    return arguments


def settle(finished: list[str]) -> None:
    """Settle the messages with these tags, and empty the list."""
    if finished:
        client.pipeline(transaction=False).zrem(UNACKED_INDEX, *finished).hdel(UNACKED, *finished).execute()
        finished.clear()


def main() -> None:
    finished: list[str] = []

    def run(tag: str, arguments: object) -> None:
        finished.append(tag)
        tally.end()

    while True:
        for message in take():
            gevent.spawn(run, message["properties"]["delivery_tag"], arguments_of(message))
        gevent.sleep(0)
        settle(finished)


if __name__ == "__main__":
    main()
