"""How far a task has read a response of aiohttp, which receives its body whether or not the task reads."""

import asyncio

import pytest

from greenworker.integrations.calls.reading import AiohttpReading


def test_only_a_read_counts_as_reading() -> None:
    aiohttp = pytest.importorskip("aiohttp")

    async def follow():
        writers = asyncio.Queue()

        async def answer(reader, writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nfirst")
            writers.put_nowait(writer)

        async with await asyncio.start_server(answer, "127.0.0.1") as server, aiohttp.ClientSession() as session:
            response = await session.get(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
            reading = AiohttpReading(response)
            states = [reading.state()]
            await response.content.readexactly(5)
            states.append(reading.state())
            rest = asyncio.create_task(response.content.read())
            await asyncio.sleep(0)
            states.append(reading.state())
            writer = await writers.get()
            writer.write(b"later")
            writer.close()
            assert await rest == b"later"
        return states

    assert asyncio.run(follow()) == [(0, False), (5, False), (5, True)]
