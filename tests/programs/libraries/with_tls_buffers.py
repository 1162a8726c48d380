"""Prints the size of an asyncio loop's TLS buffer after small responses, and after large ones."""

import asyncio
import json
import ssl
import sys


async def post(reader, writer, path):
    writer.write(b"POST %s HTTP/1.1\r\n\r\n" % path)
    head = await reader.readuntil(b"\r\n\r\n")
    assert json.loads(await reader.readexactly(int(head.split()[-1])))["connection"]


async def main(port, authority):
    context = ssl.create_default_context(cafile=authority)
    connections = [await asyncio.open_connection("localhost", int(port), ssl=context) for _ in range(3)]
    protocols = [writer.transport._ssl_protocol for _, writer in connections]
    for path in b"/", b"/large":
        await asyncio.gather(*(post(*connection, path) for connection in connections))
        buffers = [protocol.get_buffer(-1) for protocol in protocols]
        assert all(buffer is buffers[0] for buffer in buffers)
        assert not any(protocol._ssl_buffer for protocol in protocols)
        print(len(buffers[0]))
    for _, writer in connections:
        writer.close()


asyncio.run(main(*sys.argv[1:]))
