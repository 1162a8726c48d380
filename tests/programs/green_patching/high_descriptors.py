"""``select`` treats a descriptor above 1,023 like any other, and children go back to ``poll`` and ``epoll``."""

import asyncio
import errno
import multiprocessing.connection
import os
import resource
import select
import selectors
import socket
import sys
import threading

from kombu.utils import eventio

from greenworker.green import unpatching
from tests.support.patched import POOL

HIGH = 1_100


def exit_with_error(*error):
    """A normal exit would wait for the green main thread."""
    sys.__excepthook__(*error)
    os._exit(1)


def kombu_finds(descriptor):
    poller = eventio.poll()
    poller.register(descriptor, eventio.READ)
    return poller.poll(20) == [(descriptor, eventio.READ)]


async def select_switches():
    switches = []
    sys.modules[POOL].spawn(switches.append, True)
    assert select.select([high], [], [], 0) == ([], [], [])
    return bool(switches)


sys.excepthook = exit_with_error
resource.setrlimit(resource.RLIMIT_NOFILE, (2 * HIGH, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
low, peer = socket.socketpair()
high = socket.socket(fileno=os.dup2(low.fileno(), HIGH))
assert select.select(iter([high]), [], [high], 0.01) == ([], [], [])
assert select.select([high], [high], [], 20) == ([], [high], [])
assert not asyncio.run(select_switches())

threading.Timer(0.01, peer.send, [b"x"]).start()
assert select.select([high], [], [], 20) == ([high], [], [])
assert kombu_finds(HIGH)

reader, writer = os.pipe()
ended = os.dup2(reader, HIGH + 1)
os.close(writer)
assert select.select([ended], [], [], 20) == ([ended], [], [])

if POOL == "gevent":
    try:
        select.select([HIGH + 2], [], [], 20)
    except OSError as error:
        assert error.errno == errno.EBADF
    else:
        raise AssertionError("a closed descriptor was accepted")

unpatching.undo()
assert eventio.epoll is select.epoll
assert kombu_finds(HIGH)
assert multiprocessing.connection._WaitSelector is selectors.PollSelector
assert multiprocessing.connection.wait([HIGH], 20) == [HIGH]
os._exit(0)  # as a child does
