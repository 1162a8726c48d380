"""Follows the calls of one run: which functions it enters, where it waits, and what it does to state that is held in C.

``sys.setprofile`` sees a built-in function under any name, and the methods of connections that are already open.
Patching would see neither, and an audit hook could never be removed.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any

from greenworker.watch.shared_state.returned_connections import SQLALCHEMY_METHODS
from greenworker.watch.shared_state.variables import read_variable

MAX_REPORTS_PER_NAME = 2_000  # A loop may read or write without end.

# Calls are recognized by the function's name alone, which is cheap. ``comparison`` then checks their object.
# These functions block. "control" is the method with which a kqueue waits.
BLOCKING_FUNCTIONS = frozenset({"sleep", "select", "poll", "control", "waitpid", "system", "getaddrinfo"})
# These are methods of connections. They are followed whether a driver has written them in C or in Python.
CONNECTION_METHODS = frozenset(
    {"execute", "executemany", "cursor", "commit", "rollback", "send", "wait", "run_until_complete"}
)
# These methods of connections and files are only followed if they are written in C.
IO_METHODS = frozenset({"sendall", "recv", "recv_into", "query", "perform", "readline", "seek", "close", "__exit__"})
# These change a setting of the whole process.
PROCESS_WIDE_SETTERS = frozenset(
    {"chdir", "umask", "tzset", "setlocale", "dup2", "seteuid", "setrlimit", "alarm", "setitimer"}
)
# These reset a random generator or an lru_cache, which matters only if that object is shared.
RESETTING_METHODS = frozenset({"seed", "setstate", "cache_clear"})
# The methods of Django's local-memory cache have names that are too common, so they are listed with their class.
CACHE_METHODS = frozenset(
    {"LocMemCache.add", "BaseCache.aadd", "LocMemCache.set", "LocMemCache.incr", "LocMemCache.delete"}
)
# A run may use a SQLAlchemy Session through these alone, as in ``with session.begin(): session.add(order)``.
SESSION_METHODS = frozenset({"Session.begin", "Session.add"})
FOLLOWED_IN_C = BLOCKING_FUNCTIONS | CONNECTION_METHODS | IO_METHODS | PROCESS_WIDE_SETTERS | RESETTING_METHODS
FOLLOWED_IN_PYTHON = CONNECTION_METHODS | CACHE_METHODS | SESSION_METHODS | SQLALCHEMY_METHODS


def follow_calls(
    on_function: Callable[[FrameType], object], on_call: Callable[[FrameType, str, Any], object], max_calls: int
) -> Callable[[], bool]:
    """Start to follow this thread, for up to ``max_calls`` calls, and return a function that stops that.

    ``on_function(frame)`` is called when the thread first enters a function. ``on_call(frame, name, self)`` is called
    for the names in FOLLOWED_IN_C and FOLLOWED_IN_PYTHON. The state is in a closure, which is faster than attributes.
    """
    seen: dict[int, CodeType] = {}  # Keeping the code alive prevents the reuse of its id.
    calls_left = max_calls
    reports_left = dict.fromkeys(FOLLOWED_IN_C | FOLLOWED_IN_PYTHON, MAX_REPORTS_PER_NAME)

    def on_event(frame: FrameType, event: str, function: Any) -> None:
        nonlocal calls_left
        if event == "call":  # A Python function begins, and ``frame`` is its own.
            calls_left -= 1
            code = frame.f_code
            if id(code) not in seen:
                seen[id(code)] = code
                on_function(frame)
            if code.co_name in CONNECTION_METHODS:
                name = code.co_name  # "execute", in any class
            else:
                name = code.co_qualname  # "LocMemCache.add"
            if name in FOLLOWED_IN_PYTHON and reports_left[name]:
                reports_left[name] -= 1
                on_call(frame, name, read_variable(frame, "self", None))
        elif event == "c_call":  # A built-in function begins, and ``frame`` is its caller's.
            calls_left -= 1
            name = function.__name__
            if reports_left.get(name):  # None for a name that is not followed
                reports_left[name] -= 1
                on_call(frame, name, function.__self__)
        elif calls_left < 0:  # The other events are returns. It is enough to check the budget there.
            sys.setprofile(None)

    def stop() -> bool:
        """Stop following. Return False if a profiler or an exception has removed our hook too early."""
        if sys.getprofile() is on_event:
            sys.setprofile(None)
            return True
        return calls_left < 0  # With no calls left, the hook has removed itself, as planned.

    sys.setprofile(on_event)
    return stop
