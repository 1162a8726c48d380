"""Notes which functions a run enters in other threads: in those that it starts, and in its jobs for an executor.

Python 3.11 cannot trace a thread that is already running. So the jobs of a global executor are wrapped instead.
"""

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from types import FrameType, SimpleNamespace
from typing import Any

from greenworker.green.backends import is_patched
from greenworker.sharing.source import module_of

MAX_CALLS = 200_000  # in all threads of a run together
# In a child, a new thread inherits this from its starter. So the threads of a metrics server, for one, lack it.
FOLLOWER: ContextVar[ThreadFollower | None] = ContextVar("greenworker_thread_follower", default=None)


class ThreadFollower:
    """Serves one run. Its tracer removes itself from a thread once that run is over."""

    def __init__(self) -> None:
        # By the id of their code. Real frames would keep the run's objects alive.
        self.functions: dict[int, SimpleNamespace] = {}
        self.calls_left = MAX_CALLS

    def on_new_thread(self, frame: FrameType, event: str, argument: Any) -> None:
        if FOLLOWER.get() is self:
            sys.settrace(self.on_call)
            self.on_call(frame, event, argument)
        else:
            sys.settrace(None)

    def on_call(self, frame: FrameType, event: str, argument: Any) -> None:
        self.calls_left -= 1
        if self.calls_left < 0:
            sys.settrace(None)
        elif id(frame.f_code) not in self.functions:
            scope = {"__name__": module_of(frame)}
            self.functions[id(frame.f_code)] = SimpleNamespace(f_code=frame.f_code, f_globals=scope)

    def run_job(self, job: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if sys.gettrace() is None:
            sys.settrace(self.on_call)
        return job(*args, **kwargs)


@contextmanager
def following_threads(on_function: Callable[[Any], object]) -> Iterator[None]:
    """At the end, call ``on_function`` for each function, with a stand-in for its frame."""
    if is_patched() or threading.gettrace() is not None:  # they are followed anyway, or a debugger needs the hook
        yield
        return
    follower = ThreadFollower()
    original = vars(ThreadPoolExecutor)["submit"]  # getattr would bind the wrapper of a tracing agent to the class

    @functools.wraps(original)
    def submit(executor: ThreadPoolExecutor, job: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return original.__get__(executor, type(executor))(functools.partial(follower.run_job, job), *args, **kwargs)

    FOLLOWER.set(follower)
    threading.settrace(follower.on_new_thread)
    ThreadPoolExecutor.submit = submit  # type: ignore[assignment,method-assign]
    try:
        yield
    finally:
        follower.calls_left = 0
        FOLLOWER.set(None)
        if ThreadPoolExecutor.submit is submit:  # otherwise the run has set up an agent, which has wrapped ours
            ThreadPoolExecutor.submit = original  # type: ignore[method-assign]
        if threading.gettrace() == follower.on_new_thread:
            threading.settrace(None)
        for function in list(follower.functions.values()):
            on_function(function)
