"""Follows a run into other threads: those that it starts, and those of an executor while they run its jobs.

Rule: never wrap a job, because some executors have to pickle theirs. Instead, a thread notices by itself that it begins
to work for the run.
"""

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from types import FrameType, SimpleNamespace
from typing import Any

from greenworker.green.backends import is_patched
from greenworker.watch.shared_state.source import module_of

MAX_CALLS = 200_000  # in all threads of a run together


class ThreadFollower:
    """Collects the functions that the threads of one run enter. Create it in the run's own thread."""

    def __init__(self, on_thread: Callable[[], object]) -> None:
        self.functions: dict[int, SimpleNamespace] = {}  # stand-ins for frames, by the id of their code
        self.calls_left = MAX_CALLS
        self._on_thread = on_thread
        # These tell the run's threads from others, such as those of a metrics server.
        self._working_threads = {threading.get_ident()}
        self._started_threads: dict[int, threading.Thread] = {}  # by their id, until they begin

    def before_start(self, thread: threading.Thread, caller: FrameType) -> None:
        """Note a thread that the run is about to start."""
        if threading.get_ident() in self._working_threads:
            self._started_threads[id(thread)] = thread

    def before_job(self, future: Future[Any], caller: FrameType) -> None:
        """Follow the calling thread if it belongs to an executor, which may be older than the run."""
        if module_of(caller) == "concurrent.futures.thread":
            self._follow_this_thread()

    def on_new_thread(self, frame: FrameType, event: str, argument: Any) -> None:
        """Handle the first trace event of any new thread, and go on tracing it only if the run has started it."""
        sys.settrace(None)
        self._working_threads.discard(threading.get_ident())  # It may have got the number of a thread that has ended.
        if self._started_threads.pop(id(threading.current_thread()), None) is not None:
            self._follow_this_thread()
            self._on_call(frame, event, argument)

    def _follow_this_thread(self) -> None:
        if self.calls_left <= 0:
            return
        self._working_threads.add(threading.get_ident())
        self._on_thread()
        tracer = sys.gettrace()
        is_from_earlier_run = type(getattr(tracer, "__self__", None)) is ThreadFollower
        if tracer is None or is_from_earlier_run:
            sys.settrace(self._on_call)

    def _on_call(self, frame: FrameType, event: str, argument: Any) -> None:
        """Note the function that a thread enters. This is the thread's trace function until no calls are left."""
        self.calls_left -= 1
        if self.calls_left < 0:
            sys.settrace(None)
        elif id(frame.f_code) not in self.functions:
            # The real frame would keep the run's objects alive, so a stand-in keeps only its code and module name.
            stand_in = SimpleNamespace(f_code=frame.f_code, f_globals={"__name__": module_of(frame)})
            self.functions[id(frame.f_code)] = stand_in


@contextmanager
def following_threads(on_thread: Callable[[], object], on_function: Callable[[Any], object]) -> Iterator[None]:
    """Follow the threads of the enclosed run.

    Each of them calls ``on_thread`` before it works for the run. At the run's end, ``on_function`` gets a stand-in for
    the frame of each function that they have entered.
    """
    threads_are_green = is_patched()  # Then they run in this native thread, which is followed anyway.
    hook_is_taken = threading.gettrace() is not None  # by a debugger or by coverage
    if threads_are_green or hook_is_taken:
        yield
        return
    follower = ThreadFollower(on_thread)
    first_tracer = follower.on_new_thread
    threading.settrace(first_tracer)
    try:
        with (
            _announcing(threading.Thread, "start", follower.before_start),
            _announcing(Future, "set_running_or_notify_cancel", follower.before_job),
        ):
            yield
    finally:
        follower.calls_left = 0  # Each thread now removes its trace function at its next call.
        if threading.gettrace() is first_tracer:
            threading.settrace(None)
        for function in list(follower.functions.values()):
            on_function(function)


@contextmanager
def _announcing(cls: type, name: str, listener: Callable[[Any, FrameType], None]) -> Iterator[None]:
    """Call ``listener`` with the instance and the caller's frame before each call of a method."""
    # A monitoring agent may have replaced the method with a descriptor, which ordinary attribute access would bind to
    # the class. So we take the raw attribute, and bind it to each instance as Python would.
    original = vars(cls)[name]

    @functools.wraps(original)
    def method(instance: Any, /, *args: Any, **kwargs: Any) -> Any:
        listener(instance, sys._getframe(1))
        return original.__get__(instance, type(instance))(*args, **kwargs)

    setattr(cls, name, method)
    try:
        yield
    finally:
        # The run may have started an agent that has put its own hook over ours. That has to stay.
        if vars(cls)[name] is method:
            setattr(cls, name, original)
