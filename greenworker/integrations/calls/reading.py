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


class _FutureRead:
    """Wraps the context manager with which urllib3-future surrounds each read. A body closes at its last byte."""

    def __init__(self, make_catcher: Any, body: Any, reading: Reading, turn: Turn) -> None:
        self._catcher = make_catcher()
        self._body = body
        self._reading = reading
        self._turn = turn

    def __enter__(self) -> Any:
        self._reading.__enter__()
        return self._catcher.__enter__()

    def __exit__(self, kind: object, *exc_info: object) -> Any:
        self._note_end(has_failed=kind is not None)
        return self._catcher.__exit__(kind, *exc_info)

    async def __aenter__(self) -> Any:
        self._reading.__enter__()
        return await self._catcher.__aenter__()

    async def __aexit__(self, kind: object, *exc_info: object) -> Any:
        self._note_end(has_failed=kind is not None)
        return await self._catcher.__aexit__(kind, *exc_info)

    def _note_end(self, *, has_failed: bool) -> None:
        self._reading.__exit__()
        if has_failed or self._body.closed:
            self._turn.end()


def follow_future(response: Any, turn: Turn) -> None:
    """Follow a response of urllib3-future."""
    reading = Reading()
    body = response._fp
    close = body.close

    def close_and_end() -> None:
        try:
            close()
        finally:
            turn.end()

    body.close = close_and_end
    response._error_catcher = functools.partial(_FutureRead, response._error_catcher, body, reading, turn)
    turn.note_answer(reading)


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
