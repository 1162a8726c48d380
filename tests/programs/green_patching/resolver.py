"""Looks up names with a name server of its own, which is the only one in its network namespace."""

import fcntl
import os
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.polling import wait_until

SET_FLAGS, UP = 0x8914, 1
server = socket.socket(type=socket.SOCK_DGRAM)
fcntl.ioctl(server, SET_FLAGS, struct.pack("16sH22x", b"lo", UP))
server.bind(("127.0.0.1", 53))
held = {}


def answer(query, client):
    question = query[12 : query.index(0, 12) + 5]
    record = b"" if b"missing" in question else b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4\x7f\0\0\7"
    server.sendto(
        query[:2] + struct.pack(">5H", 0x8180 if record else 0x8183, 1, bool(record), 0, 0) + question + record, client
    )


def serve():
    while True:
        query, client = server.recvfrom(512)
        if b"slow" in query:
            held[query[12:]] = query, client
        elif b"hanging" not in query:
            answer(query, client)


def look_up(name):
    return socket.getaddrinfo(name, 443, socket.AF_INET, socket.SOCK_STREAM)[0][4][0]


threading.Thread(target=serve, daemon=True).start()
tasks = ThreadPoolExecutor(1_000)
hanging = [tasks.submit(look_up, "hanging.test") for _ in range(300)]
slow = [tasks.submit(look_up, f"slow-{number}.test") for number in range(50)]
wait_until(lambda: len(held) == 50, 20, "all lookups to be under way at once")
assert [look_up(name) for name in ("database.test", "127.0.0.9")] == ["127.0.0.7", "127.0.0.9"]
for missing in [tasks.submit(look_up, "missing.test") for _ in range(3)]:
    with pytest.raises(socket.gaierror):
        missing.result(20)
for each in held.values():
    answer(*each)
assert [each.result(20) for each in slow] == ["127.0.0.7"] * 50
assert not any(each.done() for each in hanging)
os._exit(0)
