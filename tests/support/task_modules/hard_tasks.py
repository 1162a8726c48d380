"""Tasks that are hard to stop or harm others: they block, spin or swallow exceptions. The App is in ``tasks``."""

from __future__ import annotations

import asyncio
import ctypes
import gc
import os
import queue
import select
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from greenlet import greenlet

from greenworker import SoftTimeLimitExceeded
from tests.support.journal import note
from tests.support.tasks import app


@app.task(name="tests.exit_process")
def exit_process(code: int) -> None:
    os._exit(code)


# --- time limits: each task records when its limit hit ----------------------------------------------------------------


@app.task(name="tests.soft", soft_time_limit=0.3)
def soft(catch: bool = True) -> str:
    began = time.monotonic()
    try:
        time.sleep(30)
    except SoftTimeLimitExceeded:
        note(after=time.monotonic() - began)
        if not catch:
            raise
    return "cleaned up"


@app.task(name="tests.hard", time_limit=0.3)
def hard(swallow: bool = False) -> str:
    began = time.monotonic()
    try:
        time.sleep(30)
    except BaseException as exc:
        note(after=time.monotonic() - began, raised=type(exc).__name__)
        if not swallow:
            raise
    return "swallowed"


@app.task(name="tests.both", soft_time_limit=0.2, time_limit=0.4)
def both() -> None:
    began = time.monotonic()
    while True:  # this swallows the soft limit, but the hard limit is not an Exception
        try:
            time.sleep(30)
        except Exception as exc:
            note(after=time.monotonic() - began, raised=type(exc).__name__)


@app.task(name="tests.async_soft", soft_time_limit=0.3)
async def async_soft(catch: bool = True) -> str:
    began = time.monotonic()
    try:
        await asyncio.sleep(30)
    except SoftTimeLimitExceeded:
        note(after=time.monotonic() - began)
        if not catch:
            raise
    return "cleaned up"


@app.task(name="tests.async_hard", time_limit=0.3)
async def async_hard() -> None:
    began = time.monotonic()
    try:
        await asyncio.sleep(30)
    finally:
        note(after=time.monotonic() - began)


@app.task(name="tests.async_wait")
async def async_wait(seconds: float) -> str:
    await asyncio.sleep(seconds)
    return "waited"


@app.task(name="tests.blocked")
def blocked(where: str) -> None:
    """Block indefinitely in one of the ``WAITS``."""
    began = time.monotonic()
    try:
        WAITS[where]()
    except BaseException as exc:
        note(after=time.monotonic() - began, raised=repr(exc))
        raise


def _wait_for_a_lock() -> None:
    lock = threading.Lock()
    lock.acquire()
    lock.acquire()


def _wait_for_a_condition() -> None:
    condition = threading.Condition()
    with condition:
        condition.wait()


def _wait_for_a_thread() -> None:
    never = threading.Event()
    waiting = threading.Thread(target=never.wait, args=(5.0,), daemon=True)
    waiting.start()
    waiting.join()


def _wait_for_a_socket(read: Callable[[socket.socket], object]) -> None:
    left, right = socket.socketpair()
    with left, right:
        read(left)


WAITS: Mapping[str, Callable[[], object]] = {
    "sleep": lambda: time.sleep(30),
    "lock": _wait_for_a_lock,
    "condition": _wait_for_a_condition,
    "event": lambda: threading.Event().wait(),
    "event with a timeout": lambda: threading.Event().wait(30),
    "queue": lambda: queue.Queue[int]().get(),
    "queue with a timeout": lambda: queue.Queue[int]().get(timeout=30),
    "thread": _wait_for_a_thread,
    "socket": lambda: _wait_for_a_socket(lambda end: end.recv(1)),
    "select": lambda: _wait_for_a_socket(lambda end: select.select([end], [], [])),
    "process": lambda: subprocess.run(["sleep", "5"], check=False),
}

# --- tasks that do not yield ------------------------------------------------------------------------------------------


@app.task(name="tests.spin")
def spin() -> None:
    note(event="begin")
    while True:
        pass


@app.task(name="tests.compute")
def compute(seconds: float) -> str:
    """Like ``spin``, but return after ``seconds`` or on a soft time limit."""
    note(event="begin")
    until = time.monotonic() + seconds
    try:
        while time.monotonic() < until:
            pass
    except SoftTimeLimitExceeded:
        return "soft limit"
    finally:
        note(event="end")
    return "done"


@app.task(name="tests.async_spin")
async def async_spin() -> None:
    """Like ``spin``, but in an asyncio task that the coroutine starts."""
    await asyncio.gather(asyncio.to_thread(str), _spin())


async def _spin() -> None:
    spin.run()


@app.task(name="tests.async_compute")
async def async_compute(seconds: float) -> str:
    await asyncio.sleep(0)
    return compute.run(seconds)


@app.task(name="tests.async_compute_at_once")
async def async_compute_at_once(seconds: float) -> str:
    return compute.run(seconds)


@app.task(name="tests.compute_late")
def compute_late(seconds: float) -> None:
    """Like ``compute``, but sleep first, so that the loop is not blocked from the start of the task."""
    time.sleep(0.05)
    compute.run(seconds)


@app.task(name="tests.wait_in_c")
def wait_in_c(seconds: float) -> None:
    """Block in a system call that neither gevent nor eventlet patches."""
    note(event="begin")
    ctypes.CDLL(None).usleep(int(seconds * 1e6))
    note(event="end")


@app.task(name="tests.compute_in_c")
def compute_in_c(seconds: float) -> None:
    """Hold the GIL: the whole loop runs in C, so no other thread can run."""
    note(event="begin")
    until = time.monotonic() + seconds
    next(filter(until.__le__, iter(time.monotonic, None)))
    note(event="end")


# --- tasks that do not stop -------------------------------------------------------------------------------------------


@app.task(name="tests.stubborn")
def stubborn() -> None:
    note(event="begin")
    while True:
        try:
            time.sleep(0.1)
        except BaseException:
            pass  # on purpose: the worker must exit anyway


@app.task(name="tests.swallow")
def swallow(until: str, *, computes: bool = False) -> None:
    """Swallow every exception until the file ``until`` exists."""
    note(event="begin")
    while True:
        try:
            while not Path(until).exists():
                if not computes:
                    time.sleep(0.02)
            return
        except BaseException:
            pass  # on purpose, as above


@app.task(name="tests.leaves_thread")
def leaves_thread() -> None:
    threading.Thread(target=threading.Event().wait, daemon=False).start()
    note(event="end")


@app.task(name="tests.kills")
def kills() -> None:
    note(event="kills")
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="tests.census")
def census() -> dict[str, Any]:
    """Count the live greenlets and open files of the process, to detect leaks."""
    gc.collect()
    greenlets = sum(isinstance(each, greenlet) and not each.dead for each in gc.get_objects())
    found = {"greenlets": greenlets, "files": len(list(Path("/proc/self/fd").iterdir()))}
    note(event="census", **found)
    return found
