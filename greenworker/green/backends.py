"""Selects the concurrency backend for a pool, detects monkey-patching, and offloads blocking calls to a thread."""

from __future__ import annotations

import importlib
import time
from collections.abc import Callable, Mapping
from types import BuiltinFunctionType
from typing import TypeVar

from greenworker.green.base import Library

Returned = TypeVar("Returned")

POLL_INTERVAL = 0.005  # seconds between checks whether a native thread has finished

# Imported lazily, because importing gevent or eventlet has process-wide side effects.
BACKENDS: Mapping[str, str] = {
    "gevent": "greenworker.green.gevent",
    "eventlet": "greenworker.green.eventlet",
    "threads": "greenworker.green.native",
    "solo": "greenworker.green.native",
}


def library(pool: str) -> Library:
    """Return the concurrency backend for the pool named ``pool``. Raise ValueError if there is no such pool."""
    try:
        module = importlib.import_module(BACKENDS[pool])
    except KeyError:
        raise ValueError(f"unknown pool {pool!r}; expected one of: {', '.join(BACKENDS)}") from None
    backend: Library = module.BACKEND
    return backend


def is_patched() -> bool:
    """Return True if the standard library is monkey-patched, in which case native threads must not block in it."""
    return not isinstance(time.sleep, BuiltinFunctionType)


def in_native_thread(function: Callable[[], Returned]) -> Returned:
    """Call ``function`` in a native thread while other greenlets keep running, and return its result.

    ``function`` should be C code that releases the GIL, and must not use green primitives. An exception thrown into the
    caller is deferred until the function returns, because the function is still using its arguments. Without green
    threads, or if no thread can be started, the function is called directly.
    """
    name = getattr(time.sleep, "__module__", "").partition(".")[0]
    if name not in BACKENDS:
        return function()
    returned: list[Returned] = []
    raised: list[BaseException] = []

    def call() -> None:
        try:
            returned.append(function())
        except BaseException as exc:  # re-raised below
            raised.append(exc)

    try:
        library(name).original("_thread", "start_new_thread")(call, ())
    except RuntimeError:
        return function()
    thrown: BaseException | None = None
    while not (returned or raised):
        try:
            time.sleep(POLL_INTERVAL)
        except BaseException as exc:  # re-raised below
            thrown = thrown or exc
    if thrown is not None or raised:
        raise thrown or raised.pop()
    return returned.pop()
