"""Compression of message bodies, both ways, by kombu's names. What one message unpacks to is bounded.

kombu's own decoders unpack without a bound (1 MB of zeros' worth of zlib is 1 GB), so only its names and its encoders'
choices are used here. Its ``gzip`` is zlib's format; real gzip is understood too. Both ways take
seconds for a large body, so they go in small steps, between which other green threads run.
"""

from __future__ import annotations

import bz2
import importlib.util
import lzma
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Protocol

from greenworker.base.threads import Pacer
from greenworker.errors import EncodeError, MalformedMessage
from greenworker.protocol.display import bounded_text, shown
from greenworker.protocol.slices import joined, slices

HAS_ZSTD = importlib.util.find_spec("zstandard") is not None  # imported where a message is packed by it: 0.4 MB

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
_PART_BYTES = 1024 * 1024  # unpacked in one step at most
_STEP_BYTES = 64 * 1024  # given to a packer or unpacker at a time
_ZSTD_MAX_WINDOW_BYTES = 128 * 1024 * 1024
_LZMA_MAX_MEMORY_BYTES = 256 * 1024 * 1024


class _Decompressor(Protocol):
    @property
    def eof(self) -> bool: ...

    @property
    def unused_data(self) -> bytes: ...

    def decompress(self, data: bytes | memoryview, max_length: int, /) -> bytes: ...


class _Compressor(Protocol):
    def compress(self, data: memoryview, /) -> bytes: ...

    def flush(self) -> bytes: ...


_STREAMS: Mapping[str, Callable[[], _Decompressor]] = {
    GZIP: lambda: zlib.decompressobj(_ZLIB_OR_GZIP),
    BZIP2: bz2.BZ2Decompressor,
    LZMA: lambda: lzma.LZMADecompressor(memlimit=_LZMA_MAX_MEMORY_BYTES),
}
_ENCODERS: Mapping[str, Callable[[], _Compressor]] = {
    GZIP: zlib.compressobj,
    BZIP2: bz2.BZ2Compressor,
    LZMA: lzma.LZMACompressor,
}


def can_pack(content_type: str) -> bool:
    """Whether ``compress`` knows it."""
    return content_type in _ENCODERS or (content_type == ZSTD and HAS_ZSTD)


def compress(body: bytes, name: str) -> tuple[bytes, str]:
    """``body`` compressed, and the content type for its ``compression`` header.

    ``name`` is a name or a content type of kombu's. Raises EncodeError for one that is unknown or not installed.
    """
    content_type = _CONTENT_TYPES.get(name, name)
    if content_type == ZSTD and HAS_ZSTD:
        import zstandard

        return joined(_pack(zstandard.ZstdCompressor().compressobj(len(body)), body)), ZSTD
    encoder = _ENCODERS.get(content_type)
    if encoder is None:
        raise EncodeError(f"compression {bounded_text(name, 80)!r}: {_available()}")
    return joined(_pack(encoder(), body)), content_type


def _pack(stream: _Compressor, body: bytes) -> Iterator[bytes]:
    pacer = Pacer()
    for piece in slices(body, _STEP_BYTES):
        yield stream.compress(piece)
        pacer.step()
    yield stream.flush()


def decompress(body: bytes | str, name: Any, max_bytes: int) -> bytes:
    """``body`` unpacked, at most ``max_bytes`` of it. ``name`` is the ``compression`` header.

    Raises MalformedMessage for an unknown compression, for bytes that are none of it, and where more would come out.
    """
    if isinstance(name, bytes):
        name = name.decode("ascii", "replace")
    if not isinstance(name, str):
        raise MalformedMessage(f"compression: expected a name, got {shown(name)}")
    content_type = _CONTENT_TYPES.get(name, name)
    if isinstance(body, str):
        raise MalformedMessage(f"compression {content_type}: expected bytes in the body, got text {shown(body)}")
    if content_type == ZSTD and HAS_ZSTD:
        return joined(_bounded(_unpack_zstd(body), content_type, max_bytes))
    stream = _STREAMS.get(content_type)
    if stream is None:
        raise MalformedMessage(f"compression {bounded_text(name, 80)!r}: {_available()}")
    return joined(_bounded(_unpack(stream(), body, content_type), content_type, max_bytes))


def _unpack(stream: _Decompressor, body: bytes, content_type: str) -> Iterator[bytes]:
    left = len(body)
    try:
        for piece in slices(body, _STEP_BYTES):
            left -= len(piece)
            part = stream.decompress(piece, _PART_BYTES)
            yield part
            while len(part) == _PART_BYTES and not stream.eof:  # zlib hands back what it has not read, others keep it
                part = stream.decompress(getattr(stream, "unconsumed_tail", b""), _PART_BYTES)
                yield part
            if stream.eof:
                break
    except (zlib.error, lzma.LZMAError, OSError, EOFError, ValueError, MemoryError) as exc:
        raise _broken(content_type, body, str(exc)) from None
    if not stream.eof or stream.unused_data or left:
        raise _broken(content_type, body, "bytes after its end" if stream.eof else "it ends too early")


def _unpack_zstd(body: bytes) -> Iterator[bytes]:
    import zstandard

    try:
        reader = zstandard.ZstdDecompressor(max_window_size=_ZSTD_MAX_WINDOW_BYTES).stream_reader(body)
        while part := reader.read(_PART_BYTES):  # it reserves as much memory as it is asked for
            yield part
    except (zstandard.ZstdError, MemoryError) as exc:
        raise _broken(ZSTD, body, str(exc)) from None


def _bounded(parts: Iterator[bytes], content_type: str, max_bytes: int) -> Iterator[bytes]:
    pacer, size = Pacer(), 0
    for part in parts:
        size += len(part)
        if size > max_bytes:
            raise MalformedMessage(
                f"body: expected at most {max_bytes} bytes ([worker] max_body_bytes), "
                f"but it is {content_type} and unpacks to more"
            )
        yield part
        pacer.step()


def _broken(content_type: str, body: bytes, why: str) -> MalformedMessage:
    return MalformedMessage(f"compression {content_type}: the body is not in this format: {why}; got {shown(body)}")


def _available() -> str:
    names = sorted({*_CONTENT_TYPES} if HAS_ZSTD else {*_CONTENT_TYPES} - {"zstd", "zstandard"})
    hint = "" if HAS_ZSTD else "; zstd needs the package zstandard"
    return f"not available here, expected one of {', '.join(names)}{hint}"
