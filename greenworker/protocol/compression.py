"""Compression and bounded decompression of message bodies, using kombu's names for the formats.

kombu's own decompressors have no size limit (1 MB of zlib can expand to 1 GB), so they are not used. What kombu calls
``gzip`` is really the zlib format; both zlib and real gzip are accepted.
"""

from __future__ import annotations

import bz2
import importlib.util
import io
import lzma
import sys
import zlib
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from greenworker.errors import EncodeError, MalformedMessage
from greenworker.protocol.display import bounded_text, preview

HAS_ZSTD = importlib.util.find_spec("zstandard") is not None  # takes 0.4 MB, so it is imported on first use

GZIP, BZIP2, LZMA, ZSTD = "application/x-gzip", "application/x-bz2", "application/x-lzma", "application/zstd"

_CONTENT_TYPES: Mapping[str, str] = {
    "gzip": GZIP,
    "zlib": GZIP,
    "bzip2": BZIP2,
    "bzip": BZIP2,
    "bz2": BZIP2,
    "lzma": LZMA,
    "xz": LZMA,
    "zstd": ZSTD,
    "zstandard": ZSTD,
}
_ZLIB_OR_GZIP = zlib.MAX_WBITS | 32
_ZSTD_READ_BYTES = 1024 * 1024  # zstandard allocates the full size of each read up front
_ZSTD_MAX_WINDOW_BYTES = 128 * 1024 * 1024
_LZMA_MAX_MEMORY_BYTES = 256 * 1024 * 1024


class _Decompressor(Protocol):
    @property
    def eof(self) -> bool: ...

    @property
    def unused_data(self) -> bytes: ...

    def decompress(self, data: bytes, max_length: int, /) -> bytes: ...


_STREAMS: Mapping[str, Callable[[], _Decompressor]] = {
    GZIP: lambda: zlib.decompressobj(_ZLIB_OR_GZIP),
    BZIP2: bz2.BZ2Decompressor,
    LZMA: lambda: lzma.LZMADecompressor(memlimit=_LZMA_MAX_MEMORY_BYTES),
}
_ENCODERS: Mapping[str, Callable[[bytes], bytes]] = {GZIP: zlib.compress, BZIP2: bz2.compress, LZMA: lzma.compress}


def can_compress(content_type: str) -> bool:
    """Return whether ``compress`` supports this content type."""
    return content_type in _ENCODERS or (content_type == ZSTD and HAS_ZSTD)


def compress(body: bytes, name: str) -> tuple[bytes, str]:
    """Compress ``body`` and return it with the content type for its ``compression`` header.

    ``name`` is one of kombu's names or content types. Raise EncodeError if it is unknown or not installed.
    """
    content_type = _CONTENT_TYPES.get(name, name)
    if content_type == ZSTD and HAS_ZSTD:
        import zstandard

        return zstandard.ZstdCompressor().compress(body), ZSTD
    encoder = _ENCODERS.get(content_type)
    if encoder is None:
        raise EncodeError(f"compression {bounded_text(name, 80)!r}: {_not_available()}")
    return encoder(body), content_type


def decompress(body: bytes | str, name: Any, max_bytes: int) -> bytes:
    """Decompress ``body``. ``name`` is the value of its ``compression`` header.

    Raise MalformedMessage if the format is unknown, the data is corrupt, or the output would exceed ``max_bytes``.
    """
    if isinstance(name, bytes):
        name = name.decode("ascii", "replace")
    if not isinstance(name, str):
        raise MalformedMessage(f"compression: expected a name, got {preview(name)}")
    content_type = _CONTENT_TYPES.get(name, name)
    if isinstance(body, str):
        raise MalformedMessage(f"compression {content_type}: expected bytes in the body, got text {preview(body)}")
    if content_type == ZSTD and HAS_ZSTD:
        return _decompress_zstd(body, max_bytes)
    make_stream = _STREAMS.get(content_type)
    if make_stream is None:
        raise MalformedMessage(f"compression {bounded_text(name, 80)!r}: {_not_available()}")
    stream = make_stream()
    try:
        data = stream.decompress(body, min(max_bytes + 1, sys.maxsize))
    except (zlib.error, lzma.LZMAError, OSError, EOFError, ValueError, MemoryError) as exc:
        raise _corrupt(content_type, body, str(exc)) from None
    if len(data) > max_bytes:
        raise _too_large(content_type, max_bytes)
    if not stream.eof or stream.unused_data:
        raise _corrupt(content_type, body, "it has trailing data" if stream.eof else "it is truncated")
    return data


def _decompress_zstd(body: bytes, max_bytes: int) -> bytes:
    import zstandard

    data = io.BytesIO()
    try:
        reader = zstandard.ZstdDecompressor(max_window_size=_ZSTD_MAX_WINDOW_BYTES).stream_reader(body)
        while part := reader.read(_ZSTD_READ_BYTES):
            data.write(part)
            if data.tell() > max_bytes:
                raise _too_large(ZSTD, max_bytes)
    except (zstandard.ZstdError, MemoryError) as exc:
        raise _corrupt(ZSTD, body, str(exc)) from None
    return data.getvalue()


def _too_large(content_type: str, max_bytes: int) -> MalformedMessage:
    return MalformedMessage(
        f"body: expected at most {max_bytes} bytes ([worker] max_body_bytes), "
        f"but it is {content_type} and decompresses to more"
    )


def _corrupt(content_type: str, body: bytes, reason: str) -> MalformedMessage:
    return MalformedMessage(
        f"compression {content_type}: the body is not in this format: {reason}; got {preview(body)}"
    )


def _not_available() -> str:
    names = sorted({*_CONTENT_TYPES} if HAS_ZSTD else {*_CONTENT_TYPES} - {"zstd", "zstandard"})
    hint = "" if HAS_ZSTD else "; zstd needs the package zstandard"
    return f"not available here, expected one of {', '.join(names)}{hint}"
