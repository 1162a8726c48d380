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
from greenworker.watch.shared_state.source import module_of

MAX_CALLS = 200_000  # in all threads of a run together
# This tells the run's threads from others, such as those of a metrics server. It works because in a child process,
# a new thread inherits the context variables of the thread that starts it.
FOLLOWER: ContextVar[ThreadFollower | None] = ContextVar("greenworker_thread_follower", default=None)


class ThreadFollower:
    """Collects the functions that the threads of one run enter."""

    def __init__(self) -> None:
        self.functions: dict[int, SimpleNamespace] = {}  # stand-ins for frames, by the id of their code
        self.calls_left = MAX_CALLS
        # Python 3.11 may run a finalizer just before it calls a trace function, and crashes if that function is removed
        # and freed meanwhile. So these bound methods must outlive their use.
        self.first_tracer = self.on_new_thread
        self._tracer = self.on_call

    def on_new_thread(self, frame: FrameType, event: str, argument: Any) -> None:
        """Handle the first trace event of any new thread, and go on tracing it only if our run has started it."""
        is_started_by_our_run = FOLLOWER.get() is self  # In a child process, a thread inherits context variables.
        if is_started_by_our_run:
            sys.settrace(self._tracer)
            self.on_call(frame, event, argument)
        else:
            sys.settrace(None)

    def on_call(self, frame: FrameType, event: str, argument: Any) -> None:
        """Note the function that a thread enters. This is the thread's trace function until no calls are left."""
        self.calls_left -= 1
        if self.calls_left < 0:
            sys.settrace(None)
        elif id(frame.f_code) not in self.functions:
            # The real frame would keep the run's objects alive, so a stand-in keeps only its code and module name.
            stand_in = SimpleNamespace(f_code=frame.f_code, f_globals={"__name__": module_of(frame)})
            self.functions[id(frame.f_code)] = stand_in

    def run_job(self, job: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a job in an executor's thread, and trace that thread unless something already does."""
        if sys.gettrace() is None:
            sys.settrace(self._tracer)
        return job(*args, **kwargs)


@contextmanager
def following_threads(on_function: Callable[[Any], object]) -> Iterator[None]:
    """Follow the threads of the enclosed run. At its end, report each function with a stand-in for its frame."""
    threads_are_green = is_patched()  # Then they run in this native thread, which is followed anyway.
    hook_is_taken = threading.gettrace() is not None  # by a debugger or by coverage
    if threads_are_green or hook_is_taken:
        yield
        return
    follower = ThreadFollower()
    # A monitoring agent may have replaced ``submit`` with a descriptor, which ordinary attribute access would bind to
    # the class. So we take the raw attribute, and bind it to each executor as Python would.
    original_submit = vars(ThreadPoolExecutor)["submit"]

    @functools.wraps(original_submit)
    def submit(executor: ThreadPoolExecutor, job: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        bound_submit = original_submit.__get__(executor, type(executor))
        followed_job = functools.partial(follower.run_job, job)
        return bound_submit(followed_job, *args, **kwargs)

    FOLLOWER.set(follower)
    threading.settrace(follower.first_tracer)
    ThreadPoolExecutor.submit = submit  # type: ignore[assignment,method-assign]
    try:
        yield
    finally:
        follower.calls_left = 0  # Each thread now removes its trace function at its next call.
        FOLLOWER.set(None)
        # The run may have started an agent that has put its own hooks over ours. Those have to stay.
        if ThreadPoolExecutor.submit is submit:
            ThreadPoolExecutor.submit = original_submit  # type: ignore[method-assign]
        if threading.gettrace() is follower.first_tracer:
            threading.settrace(None)
        for function in list(follower.functions.values()):
            on_function(function)
