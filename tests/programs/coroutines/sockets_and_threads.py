import asyncio

from tests.programs.coroutines.common import runner


async def talk():
    async def serve(reader, writer):
        writer.write((await reader.readline()).upper())
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(serve, "localhost", 0)  # looks a name up
    host, port = server.sockets[0].getsockname()[:2]
    reader, writer = await asyncio.open_connection(host, port)
    writer.write(b"hello\n")
    answer = await reader.read()  # to the end: the server's socket was closed
    writer.close()
    await writer.wait_closed()
    server.close()
    return answer, await asyncio.to_thread(sum, [1, 2, 3])


assert runner.run(asyncio.wait_for(talk(), 10)) == (b"HELLO\n", 6)


async def failing():
    await asyncio.to_thread(int, "x")


try:
    runner.run(failing())
except ValueError:
    pass
else:
    raise SystemExit("no ValueError")
