import socket
import sys
import time

from greenworker.green.backends import get_backend
from tests.support.patched import POOL

LIB = get_backend(POOL)
waiter = LIB.make_waiter()
near, far = socket.socketpair()
near.setblocking(False)
fd = near.fileno()
start_native = LIB.original("_thread", "start_new_thread")
native_sleep = LIB.original("time", "sleep")


def timed(call):
    began = time.monotonic()
    result = call()
    return result, time.monotonic() - began


if sys.argv[1] == "hub":
    from kombu.asynchronous import Hub

    from greenworker.worker.hub import BoundedPoller, KombuWaiter

    hub = Hub()
    hub.poller = BoundedPoller(hub.poller)
    waiter = KombuWaiter(hub)
