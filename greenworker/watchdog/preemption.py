"""A signal that interrupts a task that blocks the loop, to raise its time limit or the end of a shutdown there.

Python runs signal handlers in the main thread, between two bytecodes or after an interrupted system call, on the stack
of the greenlet that runs at that moment. So the handler finds the blocking task on its own stack, and an exception that
it raises hits that task and no other. If it finds the loop or a settlement there, it does nothing.

The task may be inside code that holds a lock which everybody needs: a transaction, a log handler. Such code has to get
to its end, and the next signal may find the task outside.

The handler never switches out a task that may still finish: code for green threads relies on nothing else running
between two waits. Only a task in which StopTask was raised, and whose outcome is thereby fixed, is made to yield.
"""

from __future__ import annotations

import contextlib
import logging
import signal
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import FrameType
from typing import NamedTuple

from greenworker import broker, limits, results
from greenworker.app.context import CURRENT
from greenworker.errors import StopTask
from greenworker.execution import executor as executing
from greenworker.execution.executor import TaskExecutor
from greenworker.execution.outcome import PutBack
from greenworker.execution.request import Request, Stage
from greenworker.green.stacks import local_of
from greenworker.pool.base import Run

SIGNAL = signal.SIGURG  # hardly used by anybody, and ignored where it has no handler
TURN = 0.05  # seconds for which other greenlets may run
STUCK_INTERVAL = 3_600.0  # seconds of one sleep of a greenlet that is stopped for good

# Named by strings because they import asyncio. tests/unit/execution/test_frame_names.py fails if they are renamed.
LOOP_ISOLATION = "greenworker.green.aio.loops"
ASYNC_TASKS = "greenworker.execution.asyncio_loop"

# Code that must not be interrupted: packages that hold shared locks, and the module that isolates asyncio loops.
LOCKING = (*(f"{package.__name__}." for package in (broker, limits, results, logging)), f"{LOOP_ISOLATION}.")


class TaskRun(NamedTuple):
    """What is remembered of a request from one look to the next, for a native thread must not finalize its objects."""

    name: str
    id: str
    time_limit: float | None

    @classmethod
    def of(cls, request: Request) -> TaskRun:
        return cls(request.name, request.id, request.time_limit)


class Occupant:
    """Whose code keeps the loop from turning: ``run``, or None if that is not known. See hangs.py, which sets
    ``unwanted`` to have the greenlet that this task has started, and that is in the way, stopped for good.

    ``expired``: the shutdown timeout has passed for all running tasks. Written by the watchdog thread.
    """

    def __init__(self) -> None:
        self.expired = False
        self.forget()

    def forget(self) -> None:
        """The loop has turned."""
        self.run: TaskRun | None = None
        self.unwanted: TaskRun | None = None


@contextlib.contextmanager
def preemption(ending: Callable[[], bool], occupant: Occupant | None = None) -> Iterator[None]:
    """Handle SIGNAL as told above within the block, which must be entered in the main thread.

    ``ending`` returns whether the worker is about to end. ``occupant`` is told which task has started the greenlet that
    is found, if it is no task's own.
    """

    def interrupt(signum: int, frame: FrameType | None) -> None:
        stack = [each for each, _ in traceback.walk_stack(frame)]
        found = body_on(stack)
        if found is None:
            if occupant is not None:
                _interrupt_started(stack, occupant)
            return
        request, executor = found
        locking = any(map(_is_locking, stack[:executor]))
        if request.limits is not None:
            request.limits.raise_due(locking=locking)
        run = request.run
        if locking or run is None or not run.interruptible:
            return
        if isinstance(run.interrupted, StopTask):
            _yield_to_others(request, run)
        elif ending() and isinstance(request.stopping, PutBack):  # see Shutdown.expire
            run.raise_here(StopTask(request.stopping))

    old = signal.signal(SIGNAL, interrupt)
    try:
        yield
    finally:
        signal.signal(SIGNAL, old)


def _yield_to_others(request: Request, run: Run) -> None:
    """Suspend a task that keeps computing after StopTask: briefly, or for good once a shutdown has abandoned it."""
    run.interruptible = False  # another StopTask would only wake it up
    try:
        time.sleep(TURN)
        while isinstance(request.stopping, PutBack) and request.stage is not Stage.RUNNING:
            time.sleep(STUCK_INTERVAL)
    finally:
        run.interruptible = True


def _interrupt_started(stack: Sequence[FrameType], occupant: Occupant) -> None:
    """Called in a greenlet that is no task's own, or in the loop.

    It may be working for any task, as the threads of a shared executor do, so a shutdown stops it only when no task may
    still finish.
    """
    request = CURRENT.get()  # inherited from the task
    if not isinstance(request, Request) or any(map(_is_worker_code, stack)):
        return
    occupant.run = run = TaskRun.of(request)
    if occupant.unwanted == run or occupant.expired:
        while True:
            time.sleep(STUCK_INTERVAL)


def body_on(stack: Iterable[FrameType]) -> tuple[Request, int] | None:
    """The request whose task is on ``stack`` (innermost frame first), and the index of the executor's frame there."""
    # By code object, not by name: database cursors have an ``execute`` too, and their locals must not be read.
    executors: list[type[TaskExecutor]] = [TaskExecutor, *TaskExecutor.__subclasses__()]
    codes = {id(executor.execute.__code__) for executor in executors}
    for index, frame in enumerate(stack):
        if id(frame.f_code) in codes:
            return local_of(frame, "request"), index
    return None


def is_interruptible(request: Request, frame: FrameType | None) -> bool:
    """Whether the body of ``request`` is on the stack of ``frame``, and an exception may be raised in it there."""
    stack = [each for each, _ in traceback.walk_stack(frame)]
    found = body_on(stack)
    if found is None or found[0] is not request or request.run is None:
        return False
    return request.run.interruptible and not any(map(_is_locking, stack[: found[1]]))


def _is_worker_code(frame: FrameType) -> bool:
    """Also the event loop that all async tasks share, which must not be stopped for good because of one of them."""
    return frame.f_globals.get("__name__") in (executing.__name__, ASYNC_TASKS) or _is_locking(frame)


def _is_locking(frame: FrameType) -> bool:
    return f"{frame.f_globals.get('__name__')}.".startswith(LOCKING)
