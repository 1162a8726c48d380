"""Keeps a task that closes the connections of channels_redis from closing those of other tasks.

Each ``async_to_sync`` has an event loop of its own, and the channel layer has connections for each loop. Its
``close_pools`` closes those of all loops, so the tasks that are using them fail or hang.
"""

from __future__ import annotations

import asyncio
from functools import wraps
from typing import Any


def install(threads: object) -> None:
    """Make ``close_pools`` close only the running loop's connections. Each other loop closes its own when it ends."""
    from channels_redis.core import RedisChannelLayer

    original = RedisChannelLayer.close_pools

    @wraps(original)
    async def close_pools(self: Any) -> None:
        if not hasattr(self, "_layers"):
            await original(self)
            return
        await self.wait_received()
        layer = self._layers.get(asyncio.get_running_loop())
        if layer is not None:
            await layer.flush()

    RedisChannelLayer.close_pools = close_pools
