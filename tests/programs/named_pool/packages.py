"""Tasks for ``project`` whose libraries are not in the group ``test``."""

import asyncio
import os
import socket
from contextlib import suppress

import grpc
import uvloop
from grpc.experimental.gevent import init_gevent
from project import app, switches_in

if os.environ.get("INIT_GEVENT"):
    init_gevent()
silent = socket.create_server(("127.0.0.1", 0))
channel = grpc.insecure_channel(f"127.0.0.1:{silent.getsockname()[1]}", [("grpc.enable_http_proxy", 0)])


def call():
    with suppress(grpc.RpcError):
        channel.unary_unary("/test/call")(b"", timeout=0.3)


@app.task
def switches():
    return {"grpc": switches_in(call), "uvloop": switches_in(lambda: uvloop.run(asyncio.sleep(0.1)))}
