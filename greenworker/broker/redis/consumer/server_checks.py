"""One-time checks of the Redis server when a worker starts consuming. They only log warnings."""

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

Ask = Callable[[Command], Any]  # sends a command and returns its reply

MAX_SCANS, SCAN_COUNT = 20, 1_000  # limits of the search for unconsumed lists: SCAN calls, and keys per call


def warn_of_eviction(ask: Ask, url: str) -> None:
    """Warn if Redis may evict queues when it runs out of memory."""
    try:
        info = ask(("INFO", "memory")).decode()
    except ResponseError:  # INFO is not among the permissions that greenworker requires
        return
    values = dict(re.findall(r"^(maxmemory|maxmemory_policy):(\S+)", info, re.MULTILINE))
    policy = values.get("maxmemory_policy", "")
    if policy.startswith("allkeys") and values.get("maxmemory", "0") != "0":
        logger.warning(
            "%s evicts any key when its memory is full, including queues with all their tasks: set its "
            "maxmemory-policy to noeviction instead of %s",
            mask_url(url),
            policy,
        )


def warn_of_unread_lists(ask: Ask, queues: Sequence[str], layout: Layout) -> None:
    """Warn about tasks for ``queues`` in lists that this worker does not read, because clients use another key layout.

    In a large database, only some of the keys are checked.
    """
    consumed = {layout.prefix + key for queue in queues for key in queue_keys(queue, layout)}
    names = "|".join(map(re.escape, queues))
    pattern = re.compile(rf"(?P<prefix>.*?)(?P<queue>{names})(?:(?P<sep>\D+)(?P<step>\d))?", re.DOTALL)
    cursor, warned = b"0", set[tuple[str, str, str]]()
    for _ in range(MAX_SCANS):
        try:
            cursor, keys = ask(("SCAN", cursor, "COUNT", SCAN_COUNT, "TYPE", "list"))
        except ResponseError:  # Redis < 6, or no permission
            return
        for key in (raw.decode(errors="replace") for raw in keys):
            match = None if key in consumed else pattern.fullmatch(key)
            if match is None or not _is_for(match["queue"], ask, key, layout):
                continue
            prefix, queue, sep, step = match["prefix"], match["queue"], match["sep"], match["step"]
            if (prefix, queue, sep or "") not in warned:
                warned.add((prefix, queue, sep or ""))
                logger.warning(
                    "Tasks for queue %s are in the list %r, which this worker does not read. To consume them, "
                    "use the same transport options as the clients that sent them: [broker] global_keyprefix = %s%s",
                    queue,
                    key,
                    prefix,
                    f", sep = {sep!r}, and priority_steps with {step}" if sep else "",
                )
        if cursor == b"0":
            return


def _is_for(queue: str, ask: Ask, key: str, layout: Layout) -> bool:
    """Return whether the first message in the list ``key`` was sent to ``queue``, not a similarly named one."""
    if not key.startswith(layout.prefix):  # belongs to another user of the database
        return False
    raw = ask(("LINDEX", key.removeprefix(layout.prefix), 0)) or b""
    return re.search(rb'"routing_key": ?' + re.escape(json.dumps(queue).encode()), raw) is not None
