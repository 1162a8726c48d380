"""Adds to ``shop`` the tasks that need a plain Python process, and objects that are created while it is patched."""

import asyncio
import contextvars
import dataclasses
import http.server
import logging
import multiprocessing.reduction
import os
import queue
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
import warnings
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from socket import socket as imported_socket
from sqlite3 import connect
from time import sleep

import billiard
import redis
import requests
import trio
import uvloop
from shop import SoftTimeLimitExceeded, app, begin, burn, note, task

__all__ = ["app"]

with warnings.catch_warnings(action="ignore"):
    GREEN = __import__("eventlet" if "eventlet" in sys.modules else "gevent")
green_sleep = GREEN.sleep


class Socket(socket.socket):
    """Calls its base both ways, as the socket of PySocks does."""

    def __init__(self):
        imported_socket.__init__(self)

    def connect(self, address):
        super().connect(address)


class Thread(threading.Thread):
    def run(self):
        self.ran_in = threading.get_native_id()


class Popen(subprocess.Popen):
    pass


class Context(ssl.SSLContext):
    pass


class Event(threading.Event):
    pass


class Stack(queue.Queue):
    def _get(self):
        return self.queue.pop()


class Local(threading.local):
    value = "default"


@dataclasses.dataclass
class Counter:
    value: int = 0
    lock: object = dataclasses.field(default_factory=threading.Lock)


COUNTERS = [Counter(), Counter(lock=threading.RLock()), Counter(lock=threading.Semaphore())]
EVENTS = [threading.Event(), Event()]
QUEUES = [queue.Queue(1), queue.SimpleQueue(), Stack()]
CONDITION = threading.Condition(threading.Lock())
LOCAL = Local()
LOCAL.value = "set at import"
VARIABLE = contextvars.ContextVar("variable")
ALLOWED_TYPES = (ssl.SSLContext, bool)  # as in aiohttp
ALLOWED_UNION = socket.socket | None
ANNOTATION = type(threading.Lock()) | None
PAIR = socket.socketpair()
CONTEXTS = [ssl.create_default_context(), Context(ssl.PROTOCOL_TLS_CLIENT)]
EXECUTOR = ThreadPoolExecutor(4)
SESSION = requests.Session()
SESSION.trust_env = False
REDIS = redis.Redis.from_url(os.environ["BACKEND"], max_connections=8)
REDIS.ping()
LOOP = asyncio.new_event_loop()
UNSTARTED = threading.Thread(target=lambda: None)
STARTED = threading.Thread(target=time.sleep, args=[3600], daemon=True)
STARTED.start()
subprocess.run("true", check=True)
multiprocessing.get_context()
WRAPPED = []


def wrap(owner, name):
    """Do what APM agents do."""
    original = getattr(owner, name)
    setattr(owner, name, lambda *args: (WRAPPED.append(name), original(*args))[1])


wrap(threading.Thread, "start")
wrap(socket, "socketpair")


def in_threads(function, count=4):
    return [each.result(30) for each in [EXECUTOR.submit(function) for _ in range(count)]]


@task
def patched_names(self):
    """Return the names that differ from those of a new interpreter."""
    program = (Path(__file__).parent / "describe.py").read_text()
    ours = {}
    exec(program, ours)
    theirs = subprocess.check_output([sys.executable, "-c", f"{program}\nprint(*NAMES, sep='\\n')"], text=True)
    return sorted(set(ours["NAMES"]) ^ set(theirs.splitlines()))


@task
def names_imported_earlier(self):
    assert (sleep, imported_socket) == (time.sleep, socket.socket)
    assert isinstance(ssl.create_default_context(), ALLOWED_TYPES)
    assert socket.socket | None == ALLOWED_UNION
    assert green_sleep is GREEN.sleep
    assert type(connect(":memory:")).__module__ == "sqlite3"
    WRAPPED.clear()
    threading.Thread().start()
    assert [type(each) for each in socket.socketpair()] == [socket.socket] * 2
    assert WRAPPED == ["start", "socketpair"]
    assert threading.current_thread() is threading.main_thread()


@task
def locks(self):
    def count(counter):
        with counter.lock:
            value = counter.value
            time.sleep(0.001)
            counter.value = value + 1

    for counter in *COUNTERS, Counter():
        in_threads(lambda counter=counter: count(counter), 40)
        assert counter.value == 40
    with COUNTERS[0].lock:
        assert in_threads(lambda: COUNTERS[0].lock.acquire(timeout=0.01), 1) == [False]
    with CONDITION:
        EXECUTOR.submit(lambda: (CONDITION.acquire(), CONDITION.notify(), CONDITION.release()))
        assert CONDITION.wait(30)
    in_threads(lambda: [logging.getLogger(f"native.{number}").debug("") for number in range(500)])


@task
def events_and_queues(self):
    for event in EVENTS:
        threading.Timer(0.05, event.set).start()
        assert in_threads(lambda event=event: event.wait(30)) == [True] * 4
        assert isinstance(event, threading.Event)
    for each in QUEUES:
        taken = [EXECUTOR.submit(each.get, timeout=30) for _ in range(20)]
        for number in range(20):
            each.put(number, timeout=30)
        assert sorted(future.result() for future in taken) == list(range(20))


@task
def threads(self):
    assert (LOCAL.value, in_threads(lambda: LOCAL.value, 1)) == ("set at import", ["default"])
    seen = []
    VARIABLE.set("not inherited")
    thread = threading.Thread(target=lambda: seen.append(VARIABLE.get(None)))
    thread.start()
    thread.join(30)
    assert seen == [None]
    assert not STARTED.is_alive()
    for each in UNSTARTED, (thread := Thread()):
        each.start()
        each.join(30)
        assert not each.is_alive()
    assert thread.ran_in != os.getpid()
    assert in_threads(lambda: Popen(["sh", "-c", "exit 3"]).wait(), 1) == [3]
    assert LOOP.run_until_complete(asyncio.to_thread(threading.get_native_id)) != os.getpid()


@task
def connections(self):
    threading.Timer(0.05, PAIR[0].sendall, [b"ping"]).start()
    assert in_threads(lambda: PAIR[1].recv(4), 1) == [b"ping"]
    assert in_threads(REDIS.ping, 20) == [True] * 20
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), http.server.SimpleHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            url = f"http://127.0.0.1:{server.server_port}/native.py"
            assert in_threads(lambda: SESSION.get(url, timeout=30).status_code, 8) == [200] * 8
            for context in CONTEXTS:
                with Socket() as plain:
                    plain.connect(server.server_address)
                    with context.wrap_socket(plain, server_hostname="a", do_handshake_on_connect=False) as wrapped:
                        assert type(wrapped) is ssl.SSLSocket
        finally:
            server.shutdown()


@task
def processes(self):
    numbers = multiprocessing.Queue()
    process = multiprocessing.Process(target=lambda: numbers.put(os.getpid()))
    process.start()
    assert numbers.get(timeout=30) == process.pid
    process.join(30)
    assert process.exitcode == 0
    if "eventlet" not in sys.modules:  # under which multiprocessing decides on import that it cannot send descriptors
        with socket.create_server(("127.0.0.1", 0)) as listener:
            numbers.put(listener)
            with numbers.get(timeout=30) as copy:
                assert copy.getsockname() == listener.getsockname()
    for _ in range(20):  # the signal must not be lost while the process is still starting
        if (pid := os.fork()) == 0:
            time.sleep(5)
            os._exit(0)
        os.kill(pid, signal.SIGTERM)
        assert os.waitpid(pid, 0)[1] == signal.SIGTERM
    for kind in billiard.Pool, multiprocessing.Pool, ProcessPoolExecutor:
        with kind(2) as pool:
            assert list(pool.map(abs, [-1, -2])) == [1, 2]


@task
def trio_and_uvloop(self):
    async def loop_module():
        return type(asyncio.get_running_loop()).__module__

    trio.run(trio.to_thread.run_sync, time.sleep, 0.01)
    assert uvloop.run(loop_module()) == "uvloop"


@task
def terminals(self):
    import pexpect
    import sh

    assert pexpect.run("echo hello", timeout=30).strip() == b"hello"
    assert sh.cat(_in="hello", _timeout=30) == "hello"


@task
def green_threads(self):
    """Explicit calls still switch between greenlets."""
    order = []

    def step(name):
        order.append(name)
        green_sleep(0.01)
        order.append(name)

    for each in [GREEN.spawn(step, name) for name in "ab"]:
        each.get() if GREEN.__name__ == "gevent" else each.wait()
    assert order[:2] == ["a", "b"]


@task
def renew_while_computing(self):
    renewed = []
    threading.Timer(0.01, renewed.append, [True]).start()
    burn(0.3)
    assert renewed


@task
def progress_while_computing(self, gate):
    self.update_state(state="PROGRESS", meta={})
    while not Path(gate).exists():
        pass


@task
def wait_in(self, where):
    try:
        begin(self)
        {"computing": burn, "green": green_sleep, "socket": lambda _: PAIR[0].recv(1), "event": Event().wait}[where](60)
    except SoftTimeLimitExceeded:
        return "caught"


@task
async def wait_in_coroutine(self, where):
    try:
        await asyncio.sleep(60) if where == "await" else burn(60)
    except SoftTimeLimitExceeded:
        await asyncio.sleep(0)
        return "caught"


@task
async def leave_coroutine(self):
    asyncio.get_running_loop().call_later(0.2, lambda task_id=self.request.id: note(event="later", id=task_id))
