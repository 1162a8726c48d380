"""Follows how a task reads the body of a call that ``[host PATTERN]`` limits. Other calls have none of this."""

from __future__ import annotations

import functools
import sys
from collections.abc import AsyncIterator, Iterator
from typing import Any

from greenworker.broker.limits.calls.gate import Turn
from greenworker.broker.limits.calls.unread import Reading


def follow_file(file: Any) -> Reading:
    """Follow a response of http.client at its socket's file, because urllib3 reads chunks past its methods."""
    reading = Reading()
    raw = getattr(file, "raw", None)
    if raw is None:  # a mock has answered
        return reading
    readinto = raw.readinto

    def read_and_note(buffer: Any) -> Any:
        with reading:
            return readinto(buffer)

    raw.readinto = read_and_note
    return reading


class AiohttpReading(Reading):
    """aiohttp receives a body by itself, so only what has left its buffer counts as read."""

    def __init__(self, response: Any) -> None:
        super().__init__()
        self._content = response.content

    def state(self) -> tuple[int, bool]:
        content = self._content
        return content.total_bytes - getattr(content, "_size", 0), getattr(content, "_waiter", True) is not None


class _Stream:
    """The body of a response of httpx. It ends its call when it is closed, and when reading it fails."""

    def __init__(self, stream: Any, turn: Turn) -> None:
        self._stream = stream
        self._turn = turn
        self._reading = Reading()
        turn.note_answer(self._reading)


class _SyncStream(_Stream):
    def __iter__(self) -> Iterator[bytes]:
        chunks = iter(self._stream)
        try:
            while True:
                with self._reading:
                    chunk = next(chunks, None)
                if chunk is None:
                    return
                yield chunk
        finally:
            self._turn.end()

    def close(self) -> None:
        try:
            self._stream.close()
        finally:
            self._turn.end()


class _AsyncStream(_Stream):
    async def __aiter__(self) -> AsyncIterator[bytes]:
        chunks = aiter(self._stream)
        try:
            while True:
                with self._reading:
                    chunk = await anext(chunks, None)
                if chunk is None:
                    return
                yield chunk
        finally:
            self._turn.end()

    async def aclose(self) -> None:
        try:
            await self._stream.aclose()
        finally:
            self._turn.end()


def follow_stream(response: Any, turn: Turn, *, is_async: bool) -> None:
    """Follow a response of httpx or httpx2."""
    package = type(response).__module__.partition(".")[0]
    response.stream = _stream_class(package, is_async=is_async)(response.stream, turn)


@functools.cache
def _stream_class(package: str, *, is_async: bool) -> type:
    httpx = sys.modules[package]
    bases = (_AsyncStream, httpx.AsyncByteStream) if is_async else (_SyncStream, httpx.SyncByteStream)
    return type("LimitedStream", bases, {})
