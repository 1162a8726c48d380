"""Follows the calls of one run: which functions it enters, where it waits, and what it does to state that is held in C.

``sys.setprofile`` sees a built-in function under any name, and the methods of connections that are already open.
Patching would see neither, and an audit hook could never be removed.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import CodeType, FrameType
from typing import Any

from greenworker.sharing.variables import read_variable

MAX_REPORTS = 2_000  # for each name, since a loop may read or write without end
WAITS = frozenset({"sleep", "select", "poll", "control", "waitpid", "system", "getaddrinfo"})
# Methods of connections and files. Those of the first group are also followed if they are written in Python.
QUERIES = frozenset({"execute", "executemany", "cursor", "commit", "rollback", "send", "wait", "run_until_complete"})
METHODS = QUERIES | {"sendall", "recv", "recv_into", "query", "perform", "readline", "seek", "close", "__exit__"}
SETTERS = frozenset({"chdir", "umask", "tzset", "setlocale", "dup2", "seteuid", "setrlimit", "alarm", "setitimer"})
RESETS = frozenset({"seed", "setstate", "cache_clear"})
# Methods of Django's local-memory cache, by their qualified names
CACHE_METHODS = frozenset(
    {"LocMemCache.add", "BaseCache.aadd", "LocMemCache.set", "LocMemCache.incr", "LocMemCache.delete"}
)
BUILT_INS = WAITS | METHODS | SETTERS | RESETS
METHODS_IN_PYTHON = QUERIES | CACHE_METHODS


@contextmanager
def following_functions(on_function: Callable[[FrameType], object], max_calls: int) -> Iterator[None]:
    """Only report each function of this thread once. A trace function gets a quarter of the events of a profile."""
    seen: dict[int, CodeType] = {}
    calls_left = max_calls

    def on_call(frame: FrameType, event: str, argument: Any) -> None:
        nonlocal calls_left
        calls_left -= 1
        if id(frame.f_code) not in seen:
            seen[id(frame.f_code)] = frame.f_code
            on_function(frame)
        elif calls_left < 0:
            sys.settrace(None)

    if sys.gettrace() is None:  # otherwise coverage or a debugger needs it
        sys.settrace(on_call)
    try:
        yield
    finally:
        if sys.gettrace() is on_call:
            sys.settrace(None)


def follow_calls(
    on_function: Callable[[FrameType], object], on_call: Callable[[FrameType, str, Any], object], max_calls: int
) -> Callable[[], bool]:
    """Report each function of this thread once, and the calls of the names above with their ``self``.

    Return a function that ends this, and says whether it was undisturbed. The state is in a closure for speed.
    """
    seen: dict[int, CodeType] = {}
    events_left = max_calls
    reports_left = dict.fromkeys(BUILT_INS | CACHE_METHODS, MAX_REPORTS)

    def on_event(frame: FrameType, event: str, function: Any) -> None:
        nonlocal events_left
        if event == "call":
            events_left -= 1
            code = frame.f_code
            if id(code) not in seen:
                seen[id(code)] = code
                on_function(frame)
            name = code.co_name if code.co_name in QUERIES else code.co_qualname
            if name in METHODS_IN_PYTHON and reports_left[name]:
                reports_left[name] -= 1
                on_call(frame, name, read_variable(frame, "self", None))
        elif event == "c_call":
            events_left -= 1
            if reports_left.get(function.__name__):
                reports_left[function.__name__] -= 1
                on_call(frame, function.__name__, function.__self__)
        elif events_left < 0:
            sys.setprofile(None)

    def stop() -> bool:
        if sys.getprofile() is not on_event:  # a profiler has taken over, or an exception has ended it
            return events_left < 0
        sys.setprofile(None)
        return True

    sys.setprofile(on_event)
    return stop
