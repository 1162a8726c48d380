"""Tasks that make life hard for the worker's internal threads. ``tasks`` has the App."""

from __future__ import annotations

import ctypes
import gc
import importlib
import random
import time
from typing import Any

from tests.support.journal import note
from tests.support.tasks import app

LIBC = ctypes.CDLL(None)


class Cycle:
    """Garbage that only the collector frees, with a finalizer that releases the GIL."""

    def __init__(self) -> None:
        self.me = self

    def __del__(self) -> None:
        LIBC.usleep(500)


def descend(depth: int) -> None:
    if depth:
        descend(depth - 1)
    else:
        Cycle()
        for _ in range(100_000):  # other threads usually find the stack at its deepest
            pass


@app.task(name="watchdog.litter")
def litter(seconds: float) -> str:
    """Make deep calls that leave cyclic garbage, with a low GC threshold."""
    note(event="begin")
    before = gc.get_threshold()
    gc.set_threshold(50)
    try:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            descend(random.randrange(20, 800))
    finally:
        gc.set_threshold(*before)
    return "survived"


@app.task(name="watchdog.fail_once")
def fail_once(module: str, kind: str, method: str) -> None:
    """Inject a fault: the next call of this method raises."""
    owner = getattr(importlib.import_module(module), kind)
    original = getattr(owner, method)

    def fail(*args: Any, **kwargs: Any) -> None:
        setattr(owner, method, original)
        raise MemoryError("injected")

    setattr(owner, method, fail)
