"""Reads Redis' replies (RESP2) off a socket, and lets other green threads run while a large one comes.

Road not taken: redis-py's readers do not give way while data keeps coming, and then copy a text three times. For a
message of 140 MB, that stopped everything else for a second.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from typing import Any

from redis.connection import DefaultParser
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import InvalidResponse, ResponseError

CHUNK_BYTES = 65_536
LONGEST_LINE = 1024 * 1024  # bytes; the longest are errors, which may quote a command
DEEPEST = 16  # lists in lists; our scripts return two levels

_END = b"\r\n"
_TEXT, _NUMBER, _LIST, _STATUS, _ERROR = b"$:*+-"
_parse_error: Any = DefaultParser.parse_error  # annotated in some of redis-py's releases, and not in others


class Replies:
    """Of one socket, for one reader at a time. After an exception, it is not known where the next reply begins."""

    def __init__(self, socket: Any) -> None:
        self._socket = socket
        self._data = b""
        self._at = 0  # what is before it in ``_data`` has been read

    def begin_within(self, timeout: float) -> bool:
        """Whether the next reply has begun to come, or does so within ``timeout`` seconds. Raises as ``read``."""
        if self._at == len(self._data):
            usual = self._socket.gettimeout()
            self._socket.settimeout(timeout)
            try:
                self._data, self._at = self._receive(), 0
            except TimeoutError as exc:
                if exc.errno is not None:  # it is the kernel's ETIMEDOUT, which ends the connection
                    raise
                return False
            finally:
                self._socket.settimeout(usual)
        return True

    def read(self, depth: int = 0) -> Any:
        """The next reply: bytes, a number, None, a ResponseError, or a list of these.

        Raises TimeoutError if nothing comes within the socket's timeout, other OSErrors, InvalidResponse, and
        redis-py's ConnectionError, also for the refusals that it counts among these, such as LOADING.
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
        if kind == _TEXT:
            return None if number < 0 else self._text(number)
        if kind == _NUMBER:
            return number
        if kind == _LIST and depth < DEEPEST:
            return None if number < 0 else [self.read(depth + 1) for _ in range(number)]
        raise _invalid(line)

    def _line(self) -> bytes:
        while (end := self._data.find(_END, self._at)) < 0:
            if len(self._data) - self._at > LONGEST_LINE:
                raise _invalid(self._data[self._at :])
            self._data, self._at = self._data[self._at :] + self._receive(), 0
        line, self._at = self._data[self._at : end], end + len(_END)
        return line

    def _text(self, size: int) -> bytes:
        start, end = self._at, self._at + size
        if self._data.startswith(_END, end):
            self._at = end + len(_END)
            return self._data[start:end]
        text = b"".join(self._pieces(size))
        if more := self._line():
            raise InvalidResponse(f"expected the end of a text of {size} bytes, got {more[:50]!r}")
        return text

    def _pieces(self, size: int) -> Iterator[memoryview]:
        """The next ``size`` bytes, as they come."""
        while size > (there := len(self._data) - self._at):
            yield memoryview(self._data)[self._at :]
            size -= there
            self._data, self._at = self._receive(), 0
        start, self._at = self._at, self._at + size
        yield memoryview(self._data)[start : self._at]

    def _receive(self) -> bytes:
        try:
            chunk: bytes = self._socket.recv(CHUNK_BYTES)
        except OSError as exc:
            # Without an errno it is the socket's timeout, which green TLS sockets raise as an SSLError.
            if isinstance(exc, (BlockingIOError, ssl.SSLWantReadError)) or (
                exc.errno is None and "timed out" in str(exc)
            ):
                raise TimeoutError("Redis has not answered in time") from None
            raise
        if not chunk:
            raise RedisConnectionError("Redis has closed the connection")
        return chunk


def _error(text: bytes) -> ResponseError:
    error = _parse_error(text.decode(errors="replace"))
    if not isinstance(error, ResponseError):
        raise error
    return error


def _invalid(line: bytes) -> InvalidResponse:
    return InvalidResponse(f"expected a reply of Redis, got {line[:50]!r}")
