"""Prints the size of an asyncio connection's TLS buffer after a small response, and after a large one."""

import asyncio
import json
import ssl
import sys


async def main(port, authority):
    context = ssl.create_default_context(cafile=authority)
    reader, writer = await asyncio.open_connection("localhost", int(port), ssl=context)
    for path in b"/", b"/large":
        writer.write(b"POST %s HTTP/1.1\r\n\r\n" % path)
        head = await reader.readuntil(b"\r\n\r\n")
        assert json.loads(await reader.readexactly(int(head.split()[-1])))["connection"]
        print(len(writer.transport._ssl_protocol._ssl_buffer))
    writer.close()


asyncio.run(main(*sys.argv[1:]))
