"""Functions in ``asyncio.to_thread`` wait for green threads, and wake them, while the hub has nothing else to do."""

import _thread
import asyncio
import contextlib
import faulthandler
import queue
import select
import selectors
import socket
import threading
import time
from functools import partial

from tests.support.patched import POOL

DELAY = 0.05  # seconds for the other side to begin its wait


def in_native_thread(function):
    return asyncio.run(asyncio.to_thread(function))


def wake_native_thread(wait, wake):
    threading.Timer(DELAY, wake).start()
    return in_native_thread(wait)


def wake_green_thread(wait, wake):
    """The native thread stays until the green one has woken, since its end would wake the hub too."""
    woken = []
    threading.Thread(target=lambda: woken.append(wait())).start()
    time.sleep(DELAY)

    def wake_and_stay():
        end = time.monotonic() + DELAY
        spin_until(lambda: time.monotonic() > end)
        wake()
        spin_until(lambda: woken)

    in_native_thread(wake_and_stay)


def spin_until(condition):
    while not condition():
        pass


def check_queue(line):
    for run in wake_native_thread, wake_green_thread:
        run(line.get, partial(line.put, 1))
        if hasattr(line, "join"):
            run(line.join, line.task_done)


def queues():
    for kind in queue.SimpleQueue, queue.Queue, queue.LifoQueue, queue.PriorityQueue:
        check_queue(kind())


def locks_and_events():
    lock, event = threading.Lock(), threading.Event()
    lock.acquire()
    for run in wake_native_thread, wake_green_thread:
        run(lock.acquire, lock.release)
        run(event.wait, event.set)
        event.clear()


def new_threads():
    started = []

    def start():
        _thread.start_new_thread(started.append, (True,))
        spin_until(lambda: started)

    in_native_thread(start)


def name_lookups():
    assert in_native_thread(partial(socket.getaddrinfo, "localhost", 80))


def check_readable(wait):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        assert wake_native_thread(partial(wait, ours), partial(theirs.send, b"x"))


def select_function():
    check_readable(lambda sock: select.select([sock], [], [])[0])


def selector():
    def wait(sock):
        with selectors.DefaultSelector() as selector:
            selector.register(sock, selectors.EVENT_READ)
            return selector.select()

    check_readable(wait)


def gevent_poll():
    def wait(sock):
        poll = select.poll()
        poll.register(sock, select.POLLIN)
        return poll.poll()

    check_readable(wait)


def gevent_select():
    import gevent.select

    check_readable(lambda sock: gevent.select.select([sock], [], [])[0])


def gevent_socket_close():
    def receive():
        with contextlib.suppress(OSError):
            ours.recv(1)

    ours, theirs = socket.socketpair()
    with theirs:
        wake_green_thread(receive, ours.close)


def gevent_subprocess():
    import gevent.subprocess

    assert in_native_thread(partial(gevent.subprocess.check_output, ["echo", "hi"])) == b"hi\n"


def eventlet_queue():
    import eventlet.queue

    check_queue(eventlet.queue.Queue())


faulthandler.dump_traceback_later(20, exit=True)  # not a timer of the hub, which would wake it
queues()
locks_and_events()
new_threads()
name_lookups()
select_function()
selector()
if POOL == "gevent":
    gevent_poll()
    gevent_select()
    gevent_socket_close()
    gevent_subprocess()
else:
    eventlet_queue()
