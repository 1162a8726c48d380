"""The records with which ``database_pool`` tracks who holds a permit, and who waits for one."""

from __future__ import annotations

import threading
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Any
from weakref import ref

from greenworker.green.shared import watch_for_exit

# All threads that have outlived their tasks, as in a module's thread pool, count as one borrower with this key.
ENDED_TASKS = "ended tasks"


class Permit:
    """One thread's right to hold sessions. The thread keeps this object, and acquires and releases it many times."""

    def __init__(self, thread_marker: ref[object], *, is_green: bool) -> None:
        """``thread_marker`` is a weak reference to an object that is freed when the thread exits."""
        self._thread_marker = thread_marker
        # ``watch_for_exit`` returns a function that tells whether the green thread that called it has exited.
        self._has_green_thread_exited = watch_for_exit() if is_green else None
        self.server_by_holder: dict[Any, Hashable] = {}  # A holder is a connection of this thread that has a session.
        self.borrower = Borrower(key=None)  # a placeholder until ``DatabasePool.acquire``
        self.task_first_query_at = 0.0  # This is a monotonic time, or 0 until the current task has made a query.
        self.is_for_log_handler = False  # A logging handler has asked for the permit, and goes ahead of the queue.

    @property
    def is_abandoned(self) -> bool:
        """Whether its thread has exited."""
        if self._thread_marker() is None:
            return True
        # A green thread's marker may outlive it until the garbage collector runs, so we also ask the thread itself.
        return self._has_green_thread_exited is not None and self._has_green_thread_exited()


class LocalPermit(threading.local):
    """The current thread's permit. Python runs ``__init__`` again in each thread that uses a thread-local."""

    def __init__(self, is_green: bool) -> None:
        # Python frees the marker with the thread's other locals, which tells the permit that the thread has exited.
        # It is a set only because a bare ``object()`` cannot have weak references.
        self._thread_marker: set[None] = set()
        self.permit = Permit(ref(self._thread_marker), is_green=is_green)


@dataclass(order=True, slots=True)
class Waiter:
    """A thread that waits for its permit. The lowest ``rank`` is served first, and then the earliest ``since``."""

    rank: float  # usually the time of its task's first query, so that older tasks go first
    since: float  # the monotonic time at which it began to wait
    permit: Permit = field(compare=False)
    granted: threading.Event = field(compare=False)
    is_waiting: bool = field(compare=False, default=True)  # False once it has got the permit, or has given up


@dataclass(eq=False, slots=True)
class Borrower:
    """A task with its threads, or a thread that works for no task. It is admitted while it has a permit."""

    key: Any  # the task's run, ENDED_TASKS, or the permit of a thread without a task
    permits: set[Permit] = field(default_factory=set)  # those that its threads have acquired
    waiters: list[Waiter] = field(default_factory=list)  # its threads that wait, in order of arrival
    released_at: float = 0.0  # the monotonic time at which one of its threads last released a permit
