"""Tasks that read a streamed answer, and note the delay of each line. They load no CA certificates."""

from __future__ import annotations

import asyncio
import time

from benchmarks.work import tally

TIMEOUT = 60.0


def stream_requests(url: str) -> None:
    import requests

    with requests.get(url, stream=True, timeout=TIMEOUT) as response:
        tally.begin()
        for line in response.iter_lines():
            tally.note(time.monotonic() - float(line))


async def stream_async(url: str) -> None:
    import httpx

    async with httpx.AsyncClient(timeout=TIMEOUT, verify=False) as client, client.stream("GET", url) as response:
        tally.begin()
        async for line in response.aiter_lines():
            tally.note(time.monotonic() - float(line))


def stream_asyncio_run(url: str) -> None:
    asyncio.run(stream_async(url))
