"""Gives each task on a shared asyncio loop its own green thread, in which its coroutines run.

The loop decides when a coroutine runs its next step (from one ``await`` to the next), but switches to the greenlet of
the task's StepRunner to run it. A task's coroutines therefore see that green thread's ``threading.local`` values, which
no other task shares.

The first step does not wait for the loop: the runner takes it at once, so a coroutine that never waits never switches.

Rule: a step that waits in the hub (``time.sleep``, ``requests.get``, a lock) blocks only its own task. The loop carries
on, and asyncio sees a coroutine that is awaiting a PendingStep future, or that is still in its first step.
"""

from __future__ import annotations

import asyncio
import sys
from asyncio.events import _set_running_loop
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from contextvars import Context
from operator import attrgetter
from typing import Any

from greenlet import getcurrent

from greenworker.errors import StopTask
from greenworker.green.aio.loops import AsyncioState, StateSwitcher


class PendingStep(asyncio.Future[None]):
    """A future that completes when a blocked step finishes.

    It cannot be cancelled, so asyncio cancels the coroutine at its next ``await``, as it does for any running one.
    """

    _asyncio_future_blocking = True  # marks the future as awaited

    def cancel(self, msg: Any = None) -> bool:
        """Refuse to be cancelled."""
        return False


class CoroutineWrapper(Coroutine[Any, Any, Any]):
    """Exposes the state of the wrapped coroutine, for ``inspect.getcoroutinestate`` and the like.

    It uses properties, because ``__getattr__`` would make every attribute access twice as slow.
    """

    __slots__ = ("__name__", "__qualname__", "_body")

    def __init__(self, body: Coroutine[Any, Any, Any]) -> None:
        self._body: Any = body
        self.__name__ = getattr(body, "__name__", "")
        self.__qualname__ = getattr(body, "__qualname__", "")

    cr_await = property(attrgetter("_body.cr_await"))
    cr_code = property(attrgetter("_body.cr_code"))
    cr_frame = property(attrgetter("_body.cr_frame"))
    cr_origin = property(attrgetter("_body.cr_origin"))
    cr_running = property(attrgetter("_body.cr_running"))
    cr_state = property(attrgetter("_body.cr_state"))  # from Python 3.15 on
    cr_suspended = property(attrgetter("_body.cr_suspended"))

    def close(self) -> None:
        self._body.close()

    def __await__(self) -> Generator[Any, Any, Any]:
        return self._body.__await__()  # type: ignore[no-any-return]


class BoundCoroutine(CoroutineWrapper):
    """A coroutine whose steps a StepRunner runs, for as long as that runner is serving.

    The state of the current step is stored here too: there is only one at a time, and an object per step would add a
    tenth to its cost. ``pending`` is set while a step outlasts a loop iteration.
    """

    __slots__ = (
        "_argument",
        "_function",
        "_raised",
        "_yielded",
        "context",
        "finished",
        "pending",
        "runner",
        "state",
    )

    def __init__(self, body: Coroutine[Any, Any, Any], runner: StepRunner) -> None:
        super().__init__(body)
        self.runner = runner
        self.context: Any = None  # the asyncio task's context
        self.state: AsyncioState | None = None
        self.pending: PendingStep | None = None
        self.finished = True  # whether the last step has finished
        self._function: Callable[[Any], Any] = body.send
        self._argument: Any = None
        self._yielded: Any = None
        self._raised: BaseException | None = None

    def send(self, value: Any) -> Any:
        if self.pending is None:
            return self._step(self._body.send, value)
        self.pending = None
        # An unfinished step means that the runner has detached.
        return self._outcome() if self.finished else self._step(self._function, self._argument)

    def throw(self, exc: Any, *rest: Any) -> Any:
        pending, self.pending = self.pending, None
        if pending is not None and self.finished:  # the task was cancelled while asyncio was waiting for a step
            awaited = self._outcome()
            if awaited is not None and awaited.cancel():
                return awaited
        return self._step(self._body.throw, exc)

    def run_step(self) -> None:
        """Run one step in the runner's greenlet. Any exception is re-raised in the loop's greenlet."""
        try:
            self._yielded = self._function(self._argument)
        except BaseException as exc:
            self._raised = exc
        self.finished = True

    @property
    def was_stopped(self) -> bool:
        """Whether a hard time limit or a stop has ended its last step."""
        return isinstance(self._raised, StopTask)

    def cancel_step(self) -> None:
        """Turn a step that has not begun into a cancellation, as asyncio does with one that is only scheduled."""
        self._function = self._body.throw
        self._argument = asyncio.CancelledError()

    def notify_loop(self) -> None:
        """Complete the PendingStep that the loop is waiting for, if any."""
        if self.pending is not None:
            with suppress(RuntimeError):  # the loop was closed
                self.pending.get_loop().call_soon_threadsafe(self.pending.set_result, None)

    def _step(self, function: Callable[[Any], Any], argument: Any) -> Any:
        runner, current = self.runner, getcurrent()
        if runner.stopped or current is not runner.loop.greenlet:
            return function(argument)
        self._function, self._argument, self.context, self.finished = function, argument, current.gr_context, False
        if runner.busy:
            runner.enqueue(self)
        else:  # this runs for every step, so it is inlined rather than a method of the runner
            runner.switcher.waiting_loop = current
            runner.greenlet.gr_context = self.context
            runner.greenlet.switch(self)
            runner.yield_if_due()
        if self.finished:
            return self._yielded if self._raised is None else self._outcome()
        self.pending = PendingStep(loop=runner.loop)
        return self.pending

    def _outcome(self) -> Any:
        """Return what the coroutine yielded in its last step, or raise what it raised."""
        if self._raised is None:
            return self._yielded
        raised, self._raised = self._raised, None  # breaks the reference cycle between the exception and its traceback
        if type(raised) is not StopIteration and self.runner.on_error is not None:
            self.runner.on_error(raised)
        try:
            raise raised
        finally:
            del raised


class SharedLoop(asyncio.SelectorEventLoop):
    """An event loop whose coroutine steps are run by StepRunners. Create it in the greenlet that will run it."""

    switcher: StateSwitcher  # set by loops.patch_asyncio
    _starting: Context | None = None  # the context of the task that ``create_unscheduled_task`` is creating

    def __init__(self) -> None:
        super().__init__()
        self.prepare_for_runners()
        self.greenlet = getcurrent()
        self.set_task_factory(_make_task)  # type: ignore[arg-type]  # only valid for this loop class

    def prepare_for_runners(self) -> None:
        self.switcher.update_hub()
        self.yield_if_due = self._selector.yield_if_due  # type: ignore[attr-defined]
        self.runners: set[StepRunner] = set()
        self._first_steps: list[Callable[[], object]] = []

    def create_unscheduled_task(self, body: Any, context: Context) -> tuple[asyncio.Task[Any], Callable[[], object]]:
        """Return a new task, and the function that runs its first step. The caller must see that this is called.

        ``eager_start`` would keep ``context`` entered while that step blocks, so that no callback could run in it.
        """
        self._starting = context
        try:
            task = asyncio.Task(body, loop=self, context=context)
        finally:
            self._starting = None
        return task, self._first_steps.pop()

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> Any:  # type: ignore[override]
        if context is None or context is not self._starting:
            return super().call_soon(callback, *args, context=context)
        self._check_closed()  # type: ignore[attr-defined]
        self._first_steps.append(callback)
        return None

    def run_here(self, callback: Callable[[], object], context: Context) -> None:
        """Run a callback of this loop in the calling greenlet, which has no running loop. The callback may block.

        This does not belong in ``loops.py``: time limits are late for a task that computes below a frame of that file.
        """
        loop: Any = self
        greenlet = getcurrent()
        own_context = greenlet.gr_context
        try:
            greenlet.gr_context = context
            _set_running_loop(self)
            sys.set_asyncgen_hooks(loop._asyncgen_firstiter_hook, loop._asyncgen_finalizer_hook)
            self.switcher.watch()
            callback()
        finally:
            sys.set_asyncgen_hooks(None, None)
            _set_running_loop(None)
            greenlet.gr_context = own_context
            self.switcher.unwatch()
            if loop._ready or loop._scheduled:  # the loop may be asleep, unaware of them
                loop._write_to_self()

    def close(self) -> None:
        super().close()
        for runner in tuple(self.runners):
            runner.stop()
            self.switcher.run_soon(runner.wake)

    def _check_thread(self) -> None:
        """Skip debug mode's thread check: each runner's greenlet has its own thread ident, but may call the loop."""


def _make_task(loop: SharedLoop, body: Any, **options: Any) -> asyncio.Task[Any]:
    """Create an asyncio task that inherits the runner of the current one. This is the loop's task factory."""
    parent = asyncio.current_task(loop)
    runner = None if parent is None else getattr(parent.get_coro(), "runner", None)
    if isinstance(runner, StepRunner) and not runner.stopped:
        body = BoundCoroutine(body, runner)
    return asyncio.Task(body, loop=loop, **options)


class StepRunner:
    """Runs coroutine steps, one at a time, in the greenlet that created it, while that greenlet is in ``serve``.

    The loop calls ``on_error`` with each exception that ends one of these coroutines, in that coroutine's context.
    """

    __slots__ = ("_first_step", "_queue", "busy", "greenlet", "loop", "on_error", "stopped", "switcher", "yield_if_due")

    def __init__(self, loop: SharedLoop) -> None:
        self.stopped = False  # makes ``serve`` return; the loop then runs the steps itself
        self.loop = loop
        self.switcher = loop.switcher
        self.yield_if_due = loop.yield_if_due
        self.greenlet = getcurrent()
        self.busy = True  # False only while waiting for a step
        self._queue: list[Any] = []  # steps that arrived while it was busy; an empty deque would take 0.8 kB
        self._first_step: tuple[Callable[[], object], Context] | None = None
        self.on_error: Callable[[BaseException], None] | None = None
        loop.runners.add(self)

    def start(self, body: Coroutine[Any, Any, Any], context: Context) -> asyncio.Task[Any]:
        """Return an asyncio task for ``body``, with the contextvars of ``context``. ``serve`` takes its first step."""
        task, first_step = self.loop.create_unscheduled_task(BoundCoroutine(body, self), context)
        self._first_step = (first_step, context)
        return task

    def stop(self) -> None:
        """Ask ``serve`` to return."""
        self.stopped = True

    def wake(self) -> None:
        """Resume ``serve`` so that it checks whether to return. Call from the hub."""
        if not self.busy:
            self.greenlet.switch()

    def enqueue(self, coroutine: BoundCoroutine) -> None:
        """Queue a step until the runner is free. Call from the loop's greenlet."""
        coroutine.state = AsyncioState(self.loop)
        self._queue.append(coroutine)

    def serve(self) -> None:
        """Run steps until ``stopped``. Raise whatever is thrown into the greenlet while it waits for a step."""
        if self._first_step is not None:
            first_step, context = self._first_step
            self._first_step = None
            self.loop.run_here(first_step, context)
        switcher, greenlet, queue = self.switcher, self.greenlet, self._queue
        own_context = greenlet.gr_context
        waiting_loop = None  # the loop greenlet that submitted the last step, if it is still waiting
        try:
            while not self.stopped:
                if waiting_loop is None and queue:
                    coroutine = queue.pop(0)
                    greenlet.gr_context = coroutine.context
                    coroutine.state.restore()
                    switcher.watch()
                else:
                    target, waiting_loop = waiting_loop or switcher.hub, None
                    self.busy = False
                    try:
                        coroutine = target.switch()  # first resume the loop that submitted the last step
                    finally:
                        self.busy = True
                    if type(coroutine) is not BoundCoroutine:
                        continue  # a stale switch, meant for an earlier wait of this greenlet
                coroutine.run_step()
                waiting_loop, switcher.waiting_loop = switcher.waiting_loop, None
                if waiting_loop is None:  # the step blocked, and the loop has moved on
                    AsyncioState.suspend()
                    coroutine.notify_loop()
                    if coroutine.was_stopped:  # the loop would cancel the others only after their own blocking calls
                        for waiting in queue:
                            waiting.cancel_step()
            if waiting_loop is not None:
                target, waiting_loop = waiting_loop, None
                self._wait_behind(target)
        finally:
            greenlet.gr_context = own_context
            if waiting_loop is not None:
                self._return_to_loop(waiting_loop)

    def _wait_behind(self, waiting_loop: Any) -> None:
        """After the last step, let the loop run its other steps before this greenlet goes on.

        Going on at once would interrupt the loop for each task that ends, at up to a sixth of its CPU time. No
        time limit can expire unjustly meanwhile, because the hub makes this call before any that is scheduled later.
        """
        self.switcher.run_soon(self.wake)
        self.busy = False
        try:
            waiting_loop.switch()
        finally:
            self.busy = True

    def detach(self) -> None:
        """Stop serving, leaving the remaining steps to the loop."""
        self.stopped = True
        self.on_error = None
        self.loop.runners.discard(self)
        for coroutine in self._queue:
            coroutine.notify_loop()
        self._queue.clear()

    def _return_to_loop(self, waiting_loop: Any) -> None:
        self.switcher.waiting_loop = waiting_loop
        state = AsyncioState.suspend()
        assert state is not None
        self.switcher.resume_waiting_loop(state)
