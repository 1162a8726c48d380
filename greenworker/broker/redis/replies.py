"""A reader for Redis replies (RESP2).

redis-py's parser is not used: without hiredis it takes 40 % longer for a batch of messages, and twice as long for a
small reply.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from typing import Any

from redis.connection import DefaultParser
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import InvalidResponse, ResponseError

CHUNK_BYTES = 65_536
MAX_LINE_BYTES = 1024 * 1024  # the longest lines are errors, which may quote a command
MAX_DEPTH = 16  # levels of nested arrays; our scripts return two

_END = b"\r\n"
_BULK, _INTEGER, _ARRAY, _STATUS, _ERROR = b"$:*+-"
_parse_error: Any = DefaultParser.parse_error  # only some releases of redis-py annotate it


class ReplyReader:
    """Reads one socket, for one caller at a time. After an exception, the position in the stream is undefined."""

    def __init__(self, socket: Any) -> None:
        self._socket = socket
        self._data = b""
        self._offset = 0  # read offset in ``_data``

    def wait_readable(self, timeout: float) -> bool:
        """Return whether the next reply starts to arrive within ``timeout`` seconds. Raises like ``read``."""
        if self._offset == len(self._data):
            previous = self._socket.gettimeout()
            self._socket.settimeout(timeout)
            try:
                self._data, self._offset = self._receive(), 0
            except TimeoutError as exc:
                if exc.errno is not None:  # the kernel's ETIMEDOUT: the connection is dead
                    raise
                return False
            finally:
                self._socket.settimeout(previous)
        return True

    def read(self, depth: int = 0) -> Any:
        """Return the next reply: bytes, an integer, None, a ResponseError, or a list of these.

        Raise TimeoutError if the socket times out, or another OSError, InvalidResponse, or redis-py's ConnectionError.
        The latter includes the error replies that redis-py classifies as such, like LOADING.
        """
        line = self._line()
        kind = line[0] if line else None
        if kind == _STATUS:
            return line[1:]
        if kind == _ERROR:
            return _error(line[1:])
        try:
            number = int(line[1:])
        except ValueError:
            raise _invalid(line) from None
        if kind == _BULK:
            return None if number < 0 else self._bulk(number)
        if kind == _INTEGER:
            return number
        if kind == _ARRAY and depth < MAX_DEPTH:
            return None if number < 0 else [self.read(depth + 1) for _ in range(number)]
        raise _invalid(line)

    def _line(self) -> bytes:
        while (end := self._data.find(_END, self._offset)) < 0:
            if len(self._data) - self._offset > MAX_LINE_BYTES:
                raise _invalid(self._data[self._offset :])
            self._data, self._offset = self._data[self._offset :] + self._receive(), 0
        line, self._offset = self._data[self._offset : end], end + len(_END)
        return line

    def _bulk(self, size: int) -> bytes:
        start, end = self._offset, self._offset + size
        if self._data.startswith(_END, end):
            self._offset = end + len(_END)
            return self._data[start:end]
        text = b"".join(self._chunks(size))
        if more := self._line():
            raise InvalidResponse(f"expected the end of a string of {size} bytes, got {more[:50]!r}")
        return text

    def _chunks(self, size: int) -> Iterator[memoryview]:
        """Yield the next ``size`` bytes as they arrive."""
        while size > (buffered := len(self._data) - self._offset):
            yield memoryview(self._data)[self._offset :]
            size -= buffered
            self._data, self._offset = self._receive(), 0
        start, self._offset = self._offset, self._offset + size
        yield memoryview(self._data)[start : self._offset]

    def _receive(self) -> bytes:
        try:
            chunk: bytes = self._socket.recv(CHUNK_BYTES)
        except OSError as exc:
            # No errno means the socket's own timeout, which green TLS sockets raise as an SSLError.
            if isinstance(exc, (BlockingIOError, ssl.SSLWantReadError)) or (
                exc.errno is None and "timed out" in str(exc)
            ):
                raise TimeoutError("timed out waiting for Redis") from None
            raise
        if not chunk:
            raise RedisConnectionError("Redis closed the connection")
        return chunk


def _error(text: bytes) -> ResponseError:
    error = _parse_error(text.decode(errors="replace"))
    if not isinstance(error, ResponseError):
        raise error
    return error


def _invalid(line: bytes) -> InvalidResponse:
    return InvalidResponse(f"expected a Redis reply, got {line[:50]!r}")
