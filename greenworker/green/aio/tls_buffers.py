"""Gives the TLS connections of an asyncio loop one read buffer, which grows only for large responses.

asyncio fills 256 kB for each connection, which is a gigabyte for 4,000 calls. A fixed 32 kB would halve the speed of
downloads. A loop can share the buffer, because it copies what it has read before it reads from the next connection.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

from greenworker.base.catalog import guard
from greenworker.green import unpatching

INITIAL_BYTES = 16 * 1024  # the largest TLS record
BUFFER = "greenworker_tls_buffer"  # the attribute of a loop


def share_tls_buffers() -> None:
    """Call once, when asyncio has been imported."""
    if not guard.is_usable("asyncio_tls"):
        return
    module: Any = sys.modules["asyncio.sslproto"]
    protocol_class = module.SSLProtocol
    max_bytes = protocol_class.max_size
    original = protocol_class.buffer_updated

    def get_buffer(protocol: Any, size_hint: int) -> memoryview:
        buffer = getattr(protocol._loop, BUFFER, None) or _new_buffer(protocol._loop, INITIAL_BYTES)
        protocol._ssl_buffer = b""  # frees the one that the connection was created with
        protocol._ssl_buffer_view = buffer
        return buffer

    @functools.wraps(original)
    def buffer_updated(protocol: Any, nbytes: int) -> None:
        is_full = nbytes >= len(protocol._ssl_buffer_view)
        if is_full and nbytes < max_bytes:
            _new_buffer(protocol._loop, min(2 * nbytes, max_bytes))  # for the next read
        original(protocol, nbytes)

    with unpatching.recording([module]):
        protocol_class.max_size = INITIAL_BYTES
        protocol_class.get_buffer = get_buffer
        protocol_class.buffer_updated = buffer_updated


def _new_buffer(loop: Any, size: int) -> memoryview:
    buffer = memoryview(bytearray(size))
    setattr(loop, BUFFER, buffer)
    return buffer
