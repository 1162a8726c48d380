"""An App that imports grpcio, which the worker switches to gevent for good."""

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc

from greenworker import App
from tests.support.programs import PROGRAMS

app = App("calls")


@app.task(name="tests.call", isolation="process")
def call(count, how):
    """The server answers only when all calls have arrived."""
    command = [sys.executable, PROGRAMS / "libraries/grpc_server.py", str(count)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        address = f"127.0.0.1:{int(server.stdout.readline())}"
        if how == "aio":
            return asyncio.run(call_with_aio(address, count)).count(b"hi")
        with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            meet = channel.unary_unary("/test/meet")
            if how == "threads":
                replies = list(ThreadPoolExecutor(count).map(lambda _: meet(b"hi", timeout=20), range(count)))
            else:
                futures = [meet.future(b"hi", timeout=20) for _ in range(count - 1)]
                replies = [meet(b"hi", timeout=20), *(each.result(20) for each in futures)]
    return replies.count(b"hi")


async def call_with_aio(address, count):
    async with grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        return await asyncio.gather(*(channel.unary_unary("/test/meet")(b"hi", timeout=20) for _ in range(count)))


@app.task(name="tests.green_aio")
def green_aio():
    try:
        return call(1, "aio")
    except RuntimeError as exc:
        return str(exc)
