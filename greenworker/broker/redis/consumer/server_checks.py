"""What a worker looks at once when it begins to consume from a Redis server, and warns of."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable, Sequence
from typing import Any

from redis.exceptions import ResponseError

from greenworker.broker.redis.connection import Command
from greenworker.broker.redis.keys import Layout, queue_keys
from greenworker.settings.secrets import mask_url

logger = logging.getLogger(__name__)

Ask = Callable[[Command], Any]  # sends a command, and returns its reply

SCANS, SCANNED = 20, 1_000  # how often, and about how many keys at once, lists that nobody reads are looked for


def warn_of_eviction(ask: Ask, url: str) -> None:
    """Warn if Redis may delete queues to make room."""
    try:
        told = ask(("INFO", "memory")).decode()
    except ResponseError:  # the rights that greenworker needs do not include this one
        return
    values = dict(re.findall(r"^(maxmemory|maxmemory_policy):(\S+)", told, re.MULTILINE))
    policy = values.get("maxmemory_policy", "")
    if policy.startswith("allkeys") and values.get("maxmemory", "0") != "0":
        logger.warning(
            "%s deletes any key when its memory is full, also queues with all their tasks: set its maxmemory-policy to "
            "noeviction, not %s",
            mask_url(url),
            policy,
        )


def warn_of_unread_lists(ask: Ask, queues: Sequence[str], layout: Layout) -> None:
    """Warn of tasks for ``queues`` in lists that this worker does not read, since their clients name keys otherwise.

    In a large database, only a part of the keys is looked at.
    """
    read = {layout.prefix + key for queue in queues for key in queue_keys(queue, layout)}
    names = "|".join(map(re.escape, queues))
    list_of = re.compile(rf"(?P<prefix>.*?)(?P<queue>{names})(?:(?P<sep>\D+)(?P<step>\d))?", re.DOTALL)
    cursor, told = b"0", set[tuple[str, str, str]]()
    for _ in range(SCANS):
        try:
            cursor, keys = ask(("SCAN", cursor, "COUNT", SCANNED, "TYPE", "list"))
        except ResponseError:  # Redis before 6, or rights that lack it
            return
        for key in (raw.decode(errors="replace") for raw in keys):
            match = None if key in read else list_of.fullmatch(key)
            if match is None or not _is_for(match["queue"], ask, key, layout):
                continue
            prefix, queue, sep, step = match["prefix"], match["queue"], match["sep"], match["step"]
            if (prefix, queue, sep or "") not in told:
                told.add((prefix, queue, sep or ""))
                logger.warning(
                    "Tasks for queue %s are in the list %r, which this worker does not read. If they are for it, "
                    "give it the transport options of the clients that sent them: [broker] global_keyprefix = %s%s",
                    queue,
                    key,
                    prefix,
                    f", sep = {sep!r}, and priority_steps with {step}" if sep else "",
                )
        if cursor == b"0":
            return


def _is_for(queue: str, ask: Ask, key: str, layout: Layout) -> bool:
    """Whether the first message of the list ``key`` was sent to ``queue``, and not to another one of a similar name."""
    if not key.startswith(layout.prefix):  # others share the database
        return False
    raw = ask(("LINDEX", key.removeprefix(layout.prefix), 0)) or b""
    return re.search(rb'"routing_key": ?' + re.escape(json.dumps(queue).encode()), raw) is not None
