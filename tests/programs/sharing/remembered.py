"""Ordered ids and remembered event loops. Each task's docstring has the place that it must report, if any."""

import asyncio
import mimetypes
import socket
import types
import uuid
from time import sleep

from celery import Celery

app = Celery(fixups=())
default_loop = asyncio.new_event_loop()
asyncio.set_event_loop(default_loop)
provider = types.SimpleNamespace(loop=None)
client = types.SimpleNamespace(writer=None)
ours, theirs = socket.socketpair()
_last_timestamp = 0


async def remember():
    provider.loop = asyncio.get_running_loop()


async def use_connection():
    if client.writer is None:
        _, client.writer = await asyncio.open_connection(sock=ours)
    client.writer.write(b"request")


@app.task
def ordered_uuids(n):
    for _ in range(2):
        uuid.uuid1(node=1)
        if hasattr(uuid, "uuid7"):  # since Python 3.14
            uuid.uuid7()
        sleep(0.002)


@app.task
def timestamp_of_the_project(n):
    """remembered._last_timestamp"""
    globals()["_last_timestamp"] = 1_700_000_000_000 + n  # of the order that it works on
    sleep(0.001)


@app.task
def library_with_a_global_of_its_own(n):
    """mimetypes._db"""
    mimetypes.init()


@app.task
def loop_that_green_runs_share(n):
    asyncio.get_event_loop().run_until_complete(remember())


@app.task
def loop_without_asking_for_it(n):
    """remembered.default_loop"""
    default_loop.run_until_complete(remember())


@app.task
def loop_that_each_run_sets(n):
    """remembered.default_loop"""
    asyncio.set_event_loop(default_loop)
    asyncio.get_event_loop().run_until_complete(remember())


@app.task
def single_connection_on_that_loop(n):
    """remembered.default_loop"""
    # The tasks are examined in alphabetical order, so the others have not seen this connection.
    asyncio.get_event_loop().run_until_complete(use_connection())
