"""Interrupts a task that blocks the event loop with a signal, to raise its time limit or the shutdown timeout in it.

Python runs signal handlers in the main thread, between two bytecodes or after an interrupted system call, on the stack
of the current greenlet. The handler therefore finds the blocking task on its own stack, and an exception that it raises
reaches that task and no other. If it finds the loop or settlement code there, it does nothing.

The task may be in code that holds a shared lock, such as a transaction or a log handler. That code must run to
completion; a later signal may find the task outside it. The same goes for the code that switches between greenlets and
passes a coroutine's steps among them, where an exception would break the loop that all async tasks share.

The handler never switches away from a task that may still succeed, because code written for green threads relies on not
being preempted between waits. Only a task that has received StopTask, and whose outcome is therefore fixed, is made to
yield.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
import signal
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import FrameType
from typing import NamedTuple

from greenworker import broker
from greenworker.app.context import CURRENT
from greenworker.errors import StopTask
from greenworker.execution import executor as executing
from greenworker.execution.executor import TaskExecutor
from greenworker.execution.interruption import STUCK_INTERVAL
from greenworker.execution.outcome import Requeued
from greenworker.execution.request import Request, Stage
from greenworker.green import switches
from greenworker.green.stacks import get_local
from greenworker.pool.base import Run

SIGNAL = signal.SIGURG  # rarely used by other code, and ignored by default
YIELD_TIME = 0.05  # seconds for which other greenlets may run

# Named by strings because they import asyncio. tests/unit/execution/test_frame_names.py fails if they are renamed.
LOOP_ISOLATION = "greenworker.green.aio.loops"
ASYNC_TASKS = "greenworker.execution.asyncio_loop"
STEP_RUNNERS = "greenworker.green.aio.runners"

# Code that must not be interrupted: packages that hold shared locks, and the module that isolates asyncio loops.
LOCKING = (*(f"{each.__name__}." for each in (broker, logging)), f"{LOOP_ISOLATION}.")


class TaskRun(NamedTuple):
    """The details of a request that the watchdog keeps between samples. A native thread must not finalize a Request."""

    name: str
    id: str
    time_limit: float | None

    @classmethod
    def of(cls, request: Request) -> TaskRun:
        return cls(request.name, request.id, request.time_limit)


class Blocker:
    """The task whose code blocks the loop: ``run``, or None if it is unknown.

    hangs.py sets ``to_suspend`` to permanently suspend the blocking greenlet that this task spawned. ``expired`` means
    that the shutdown timeout has passed for all running tasks; the watchdog thread writes it.
    """

    def __init__(self) -> None:
        self.expired = False
        self.reset()

    def reset(self) -> None:
        """Reset after the loop has run."""
        self.run: TaskRun | None = None
        self.to_suspend: TaskRun | None = None


@contextlib.contextmanager
def preemption(ending: Callable[[], bool], blocker: Blocker | None = None) -> Iterator[None]:
    """Install the handler of SIGNAL for the duration of the block, which must be entered in the main thread.

    ``ending`` returns whether the worker is about to exit. If the blocking greenlet is not a task's own, the task that
    spawned it is recorded in ``blocker``.
    """

    def interrupt(signum: int, frame: FrameType | None) -> None:
        stack = [each for each, _ in traceback.walk_stack(frame)]
        found = find_request(stack)
        if found is None:
            if blocker is not None:
                _interrupt_spawned(stack, blocker)
            return
        request, executor = found
        if _is_switching(stack[:executor]):
            return
        locking = any(map(_is_locking, stack[:executor]))
        if request.limits is not None and not _is_ending_query(request, stack[:executor]):
            request.limits.raise_due(locking=locking)
        run = request.run
        if locking or run is None or not run.interruptible:
            return
        if isinstance(run.interrupted, StopTask):
            _yield_to_others(request, run)
        elif ending() and isinstance(request.stopping, Requeued):  # see Shutdown.expire
            run.raise_here(StopTask(request.stopping))

    previous = signal.signal(SIGNAL, interrupt)
    try:
        yield
    finally:
        signal.signal(SIGNAL, previous)


def _is_switching(stack: Sequence[FrameType]) -> bool:
    """Return whether ``stack`` (innermost first) is in a greenlet switch, or between two steps of a coroutine.

    Neither takes long, so unlike code that holds a lock, they are never interrupted.
    """
    for frame in stack:
        if frame.f_code.co_flags & inspect.CO_COROUTINE:
            return False
        if frame.f_globals.get("__name__") in (switches.__name__, STEP_RUNNERS, ASYNC_TASKS):
            return True
    return False


def _is_ending_query(request: Request, stack: Sequence[FrameType]) -> bool:
    """psycopg may take seconds to discard a stopped task's rows. Suspending it would lock its connection forever."""
    is_stopped = request.run is not None and isinstance(request.run.interrupted, StopTask)
    return is_stopped and any(frame.f_globals.get("__package__") == "psycopg" for frame in stack)


def _yield_to_others(request: Request, run: Run) -> None:
    """Suspend a task that keeps computing after StopTask: briefly, or forever once a shutdown has abandoned it."""
    run.interruptible = False  # another StopTask would only wake it up
    try:
        time.sleep(YIELD_TIME)
        while isinstance(request.stopping, Requeued) and request.stage is not Stage.RUNNING:
            time.sleep(STUCK_INTERVAL)
    finally:
        run.interruptible = True


def _interrupt_spawned(stack: Sequence[FrameType], blocker: Blocker) -> None:
    """Handle SIGNAL in a greenlet that is not a task's own, or in the loop.

    The greenlet may be working for any task, as the threads of a shared executor do. A shutdown therefore suspends it
    only when no task may still finish.
    """
    request = CURRENT.get()  # inherited from the task
    if not isinstance(request, Request) or any(map(_is_worker_code, stack)):
        return
    blocker.run = run = TaskRun.of(request)
    if blocker.to_suspend == run or blocker.expired:
        while True:
            time.sleep(STUCK_INTERVAL)


def find_request(stack: Iterable[FrameType]) -> tuple[Request, int] | None:
    """Return the request running on ``stack`` (innermost first) and the index of the executor's frame, or None."""
    # By code object, not by name: database cursors have an ``execute`` too, and their locals must not be read.
    executors: list[type[TaskExecutor]] = [TaskExecutor, *TaskExecutor.__subclasses__()]
    codes = {id(executor.execute.__code__) for executor in executors}
    for index, frame in enumerate(stack):
        if id(frame.f_code) in codes:
            return get_local(frame, "request"), index
    return None


def is_interruptible(request: Request, frame: FrameType | None) -> bool:
    """Return whether the body of ``request`` is on the stack of ``frame``, and can be interrupted there."""
    stack = [each for each, _ in traceback.walk_stack(frame)]
    found = find_request(stack)
    if found is None or found[0] is not request or request.run is None:
        return False
    in_body = stack[: found[1]]
    return request.run.interruptible and not _is_switching(in_body) and not any(map(_is_locking, in_body))


def _is_worker_code(frame: FrameType) -> bool:
    """Return whether ``frame`` must never be suspended. That includes the event loop that all async tasks share."""
    return frame.f_globals.get("__name__") in (executing.__name__, ASYNC_TASKS) or _is_locking(frame)


def _is_locking(frame: FrameType) -> bool:
    return f"{frame.f_globals.get('__name__')}.".startswith(LOCKING)
