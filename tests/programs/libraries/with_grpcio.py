"""The client. Its server answers only when all calls have arrived."""

import subprocess
import sys

import grpc
from grpc.experimental.gevent import init_gevent

from tests.programs.libraries.common import concurrently
from tests.support.programs import PROGRAMS

CALLS = 50
if "again" in sys.argv:  # as a project that was made for gevent does
    init_gevent()
command = [sys.executable, PROGRAMS / "libraries/grpc_server.py", str(CALLS)]
with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
    channel = grpc.insecure_channel(f"127.0.0.1:{int(server.stdout.readline())}", [("grpc.enable_http_proxy", 0)])
    assert concurrently(lambda _: channel.unary_unary("/test/meet")(b"hi", timeout=30), CALLS) == [b"hi"] * CALLS
