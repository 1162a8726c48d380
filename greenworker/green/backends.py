"""Picks the green-thread library for a pool, tells whether the process was patched for one, and calls what would block
it in a native thread.
"""

from __future__ import annotations

import importlib
import time
from collections.abc import Callable, Mapping
from types import BuiltinFunctionType
from typing import TypeVar

from greenworker.green.base import Library

Returned = TypeVar("Returned")

LOOK_INTERVAL = 0.005  # seconds between two looks whether a native thread is done

# The modules are imported only when asked for: importing gevent or eventlet has effects on the process.
LIBRARIES: Mapping[str, str] = {
    "gevent": "greenworker.green.gevent",
    "eventlet": "greenworker.green.eventlet",
    "threads": "greenworker.green.native",
    "solo": "greenworker.green.native",
}


def library(pool: str) -> Library:
    """The library for ``pool``, the name of a pool. Raises ValueError if there is no such pool."""
    try:
        module = importlib.import_module(LIBRARIES[pool])
    except KeyError:
        raise ValueError(f"no pool is called {pool!r}; there are: {', '.join(LIBRARIES)}") from None
    made: Library = module.LIBRARY
    return made


def is_patched() -> bool:
    """Whether the standard library is green in this process: then native threads must not use it to wait."""
    return not isinstance(time.sleep, BuiltinFunctionType)


def in_native_thread(function: Callable[[], Returned]) -> Returned:
    """Call ``function``, which works in C without the GIL, while other green threads run. It must use nothing green.

    What is thrown into the caller meanwhile is raised once the function has ended, since that still uses what it was
    given. Without green threads, or if the system gives no more threads, it is simply called.
    """
    name = getattr(time.sleep, "__module__", "").partition(".")[0]
    if name not in LIBRARIES:
        return function()
    returned: list[Returned] = []
    raised: list[BaseException] = []

    def call() -> None:
        try:
            returned.append(function())
        except BaseException as exc:  # raised below
            raised.append(exc)

    try:
        library(name).original("_thread", "start_new_thread")(call, ())
    except RuntimeError:
        return function()
    thrown: BaseException | None = None
    while not (returned or raised):
        try:
            time.sleep(LOOK_INTERVAL)
        except BaseException as exc:  # raised below
            thrown = thrown or exc
    if thrown is not None or raised:
        raise thrown or raised.pop()
    return returned.pop()
