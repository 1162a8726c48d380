"""A single connection of asyncio, kept as the pair that ``open_connection`` returns."""

import asyncio
import socket

from celery import Celery

app = Celery(fixups=())
default_loop = asyncio.new_event_loop()
asyncio.set_event_loop(default_loop)
ours, theirs = socket.socketpair()
streams = None


async def use_streams():
    global streams
    if streams is None:
        streams = await asyncio.open_connection(sock=ours)
    _, writer = streams
    writer.write(b"request")


@app.task
def ask(n):
    """stream_pair.default_loop"""
    asyncio.get_event_loop().run_until_complete(use_streams())
