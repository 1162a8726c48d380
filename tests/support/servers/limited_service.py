"""Web and mail servers with the limits that real ones have."""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass

from benchmarks.servers import BACKLOG, HOST, RESPONSE_SECONDS, in_thread


@dataclass
class Service:
    """How a server behaves, and what it has seen. Its times count from the first call."""

    seconds: float = RESPONSE_SECONDS
    is_mail: bool = False
    capacity: float = math.inf  # it refuses more calls at once
    flaky_share: float = 0.0  # of the calls get 503, whatever the load
    outage: tuple[float, float] = (0.0, 0.0)  # from when until when
    retry_after: int = 0  # the seconds for which its refusals ask

    def __post_init__(self) -> None:
        self.serving = self.peak = self.refused = self.calls = 0
        self._began_at = 0.0
        self._dice = random.Random(1)

    @contextmanager
    def running(self, port: int = 0) -> Iterator[str]:
        """Serve on ``port``, or else on a free one, and yield ``host:port``."""
        with in_thread(lambda loop: asyncio.start_server(self._serve, HOST, port, backlog=BACKLOG)) as bound:
            yield f"{HOST}:{bound}"

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # The client has gone, or the server stops.
        with closing(writer), suppress(asyncio.IncompleteReadError, OSError, asyncio.CancelledError):
            if self.is_mail:
                await self._receive_mail(reader, writer)
                return
            while await reader.readuntil(b"\r\n\r\n"):
                status = await self._respond()
                pause = f"Retry-After: {self.retry_after}\r\n" if self.retry_after else ""
                writer.write(f"HTTP/1.1 {status}\r\n{pause}Content-Length: 0\r\n\r\n".encode())

    async def _respond(self) -> str:
        self.calls += 1
        self._began_at = self._began_at or time.monotonic()
        age = time.monotonic() - self._began_at
        is_down = self.outage[0] <= age < self.outage[1]
        if is_down or self.serving >= self.capacity or self._dice.random() < self.flaky_share:
            self.refused += 1
            return "503 Service Unavailable"
        with self._counted():
            await asyncio.sleep(self.seconds)
        return "200 OK"

    async def _receive_mail(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.calls += 1
        if self.serving >= self.capacity:
            self.refused += 1
            writer.write(b"421 Too many connections\r\n")
            return
        with self._counted():
            writer.write(b"220 Hello\r\n")
            while (command := (await reader.readline()).strip().upper()) not in {b"QUIT", b""}:
                if command == b"DATA":
                    writer.write(b"354 Go on\r\n")
                    await reader.readuntil(b"\r\n.\r\n")
                    await asyncio.sleep(self.seconds)
                writer.write(b"250 OK\r\n")
        writer.write(b"221 Bye\r\n")

    @contextmanager
    def _counted(self) -> Iterator[None]:
        self.serving += 1
        self.peak = max(self.peak, self.serving)
        try:
            yield
        finally:
            self.serving -= 1
