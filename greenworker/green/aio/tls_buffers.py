"""Gives asyncio's TLS connections a small read buffer, which grows only for large responses.

asyncio fills 256 kB for each connection, which is a gigabyte for 4,000 calls. A fixed 32 kB would halve the speed of
downloads.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

from greenworker.base.catalog import guard
from greenworker.green import unpatching

INITIAL_BYTES = 16 * 1024  # the largest TLS record


def grow_tls_buffers_on_demand() -> None:
    """Call once, when asyncio has been imported."""
    if not guard.is_usable("asyncio_tls"):
        return
    module: Any = sys.modules["asyncio.sslproto"]
    protocol_class = module.SSLProtocol
    max_bytes = protocol_class.max_size
    original = protocol_class.buffer_updated

    @functools.wraps(original)
    def buffer_updated(protocol: Any, nbytes: int) -> None:
        if nbytes >= protocol.max_size:
            protocol.max_size = min(2 * protocol.max_size, max_bytes)  # the next read gets a buffer of this size
        original(protocol, nbytes)

    with unpatching.recording([module]):
        protocol_class.max_size = INITIAL_BYTES
        protocol_class.buffer_updated = buffer_updated
