"""Runs ``async def`` tasks. They share one asyncio event loop, because clients and connections are bound to a loop.

Rules:

* In green pools the loop runs in a green thread, but each task's own greenlet steps its coroutines
  (``green/aio/runners.py``). Time limits, logging and the guardian therefore find a coroutine where they find any other
  task.
* In other pools the loop and the coroutines run in one native thread. The task's own thread only waits.
* In a child process they run in the main thread.
* An exception raised in a greenlet while its coroutine awaits is forwarded to the coroutine. An Exception (the soft
  time limit) is raised at the ``await``, where it can be caught. Any other BaseException cancels the coroutine, which
  may then clean up. The same goes for one that has ended another of the task's coroutines, in a blocking
  call.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import threading
import time
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, NoReturn

from greenworker.app.context import CURRENT
from greenworker.base.clock import Ticker, Timer
from greenworker.base.current import current_run
from greenworker.green.aio.loops import AsyncioState
from greenworker.green.aio.runners import CoroutineWrapper, SharedLoop, StepRunner
from greenworker.green.base import Backend
from greenworker.green.stacks import blocking_location, describe_task, format_frame, get_local, thread_stack

logger = logging.getLogger(__name__)

START_TIMEOUT = 10.0  # seconds for the loop's thread to start
CANCEL_TIMEOUT = 2.5  # seconds for coroutines to clean up when the loop stops
STOP_TIMEOUT = 5.0  # seconds that `stop` waits for the thread
ALIVE_CHECK_INTERVAL = 30.0  # seconds between checks that the loop is still running
PING_INTERVAL = 1.0  # seconds between pings of the loop

EXIT_EXCEPTIONS = (SystemExit, KeyboardInterrupt)  # asyncio stops its loop when a task raises one of these

# Wraps a body in a coroutine that awaits it, calls the given function, and may then take more time to clean up.
type Around = Callable[[Coroutine[Any, Any, Any], Callable[[], object]], Coroutine[Any, Any, Any]]


class LoopDiedError(RuntimeError):
    """The event loop stopped while a coroutine was running on it."""


class CoroutineCall(CoroutineWrapper):
    """A wrapper around a task's coroutine that records its outcome and can raise a chosen exception in it.

    ``on_end`` is called once ``outcome`` is available. With thread slots, both happen in the loop's thread.
    """

    __slots__ = (
        "_after_group",
        "_error",
        "_has_ended",
        "_is_cleaning_up",
        "_on_end",
        "_pending",
        "_result",
        "context",
        "interruption",
        "task",
    )

    def __init__(self, body: Coroutine[Any, Any, Any], around: Around | None, on_end: Callable[[], object]) -> None:
        super().__init__(body if around is None else around(body, self._clean_up))
        self.context = contextvars.copy_context()
        self._is_cleaning_up = False
        self._on_end = on_end
        self._pending: Exception | None = None
        self._after_group: Exception | None = None  # to be raised once the tasks of a TaskGroup have ended
        self._result: Any = None
        self._error: BaseException | None = None
        self._has_ended = False
        self.task: asyncio.Task[Any] | None = None
        self.interruption: BaseException | None = None  # what it was cancelled for, in a green pool

    def outcome(self) -> Any:
        """Return the coroutine's result, or raise its exception."""
        if not self._has_ended:
            raise LoopDiedError("the event loop of async tasks ended before the task did")
        if self._error is not None:
            raise self._error
        return self._result

    def traceback(self) -> TracebackType | None:
        """Return where the coroutine was when it was cancelled, if the cancellation ended it."""
        return None if self._error is None else self._error.__traceback__

    def interrupt(self, exc: Exception) -> None:
        """Raise ``exc`` at the coroutine's current ``await``. Called by the loop."""
        if self.task is not None and not self.task.done() and not self._is_cleaning_up:
            self._pending = exc
            self.task.cancel()

    def cancel(self) -> None:
        """Cancel the coroutine. Called by the loop."""
        self._pending = None  # asyncio may merge this cancellation with an interruption just before it
        if self.task is not None and not self._is_cleaning_up:
            self.task.cancel()

    def pass_on(self, exc: BaseException) -> None:
        """If the task's time limit or stop has hit one of its other coroutines, apply it to this one too."""
        run = current_run()
        if run is None or exc is not run.interrupted:
            return
        if isinstance(exc, Exception):
            self.interrupt(exc)
        else:
            self.interruption = exc
            self.cancel()

    def send(self, value: Any) -> Any:
        try:
            if self._after_group is not None:
                interruption, self._after_group = self._after_group, None
                return self._body.throw(interruption)
            return self._body.send(value)
        except BaseException as exc:
            self._end(exc)

    def throw(self, exc: Any, *rest: Any) -> Any:
        pending, self._pending = self._pending, None
        self._after_group = None
        if pending is not None:
            assert self.task is not None
            self.task.uncancel()  # otherwise asyncio.timeout and TaskGroup would still see a cancellation
            if _waits_for_task_group(self._body):
                # Any exception but the cancellation would leave its tasks running. So let it stop them first.
                self._after_group = pending
            else:
                exc = pending
        try:
            return self._body.throw(exc)
        except BaseException as raised:
            self._end(raised)

    def _clean_up(self) -> None:
        """Mark the end of the task's own code. The cleanup that follows is bounded and must not be interrupted."""
        self._is_cleaning_up = True

    def _end(self, exc: BaseException) -> NoReturn:
        """Record the outcome for the waiting greenlet, and show asyncio a coroutine that returned None.

        Otherwise asyncio would stop its loop on SystemExit, and log exceptions as never retrieved.
        """
        if isinstance(exc, StopIteration):
            self._result = exc.value
        else:
            self._error = exc
        self._has_ended = True
        self._on_end()
        raise StopIteration


def _waits_for_task_group(coroutine: Any) -> bool:
    """Return whether ``coroutine`` is at the end of a TaskGroup, asyncio's or anyio's, that still has running tasks."""
    while hasattr(coroutine, "cr_await"):
        frame = coroutine.cr_frame
        if frame is not None and frame.f_code.co_qualname == "TaskGroup.__aexit__":
            return bool(getattr(get_local(frame, "self"), "_tasks", None))
        coroutine = coroutine.cr_await
    return False


_STEP_CODES = frozenset({CoroutineCall.send.__code__, CoroutineCall.throw.__code__})


class CoroutineWatch:
    """Logs the async task that blocks the event loop, by waiting without ``await`` or by being CPU-bound.

    The worker's timer pings the loop once a second, and inspects the loop's thread if there is no answer. The timer's
    thread writes all attributes; the loop's thread also writes ``_answered_at``. Times are monotonic.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, thread: int, block_after: float) -> None:
        self._loop = loop
        self._thread = thread
        self._block_after = block_after
        self._pinged_at = self._answered_at = 0.0  # 0.0: not answered yet
        self._reported = False
        self._ping()

    def check(self) -> None:
        """Check the last ping, without blocking. Call this every PING_INTERVAL."""
        if self._answered_at:
            if self._reported:
                logger.warning("Async tasks are running again after %.1f s", self._answered_at - self._pinged_at)
            self._ping()
            return
        seconds = time.monotonic() - self._pinged_at
        if seconds >= self._block_after and not self._reported:
            self._reported = True
            logger.warning(
                "No async task has run for %.1f s: %s. Await the blocking call, or move it to asyncio.to_thread",
                seconds,
                self._culprit(),
            )

    def _ping(self) -> None:
        self._reported, self._answered_at, self._pinged_at = False, 0.0, time.monotonic()
        try:
            self._loop.call_soon_threadsafe(self._answer)
        except RuntimeError:
            self._reported = True  # the loop is closed, so there is nothing to report

    def _answer(self) -> None:
        self._answered_at = time.monotonic()

    def _culprit(self) -> str:
        """Describe which task blocks the loop, and where."""
        stack = thread_stack(self._thread)
        for depth, frame in enumerate(stack):
            if frame.f_code in _STEP_CODES:
                current = get_local(frame, "self").context.get(CURRENT)
                task = None if current is None else current.task_context()
                who = describe_task(task.task or "", task.id or "") if task is not None else "a coroutine"
                return f"{who} is at {blocking_location(stack[: depth + 1])}"
        return f"a coroutine spawned by a task is at {format_frame(stack[0])}" if stack else "its thread is gone"


def _run_in_greenlet(loop: Any, body: Coroutine[Any, Any, Any], around: Around | None) -> Any:
    """Run ``body`` on ``loop``, stepping it in the calling greenlet."""
    if asyncio._get_running_loop() is not None:
        return _run_inside_step(loop, body, around)
    runner = StepRunner(loop)
    call = CoroutineCall(body, around, runner.stop)
    runner.on_error = call.pass_on
    call.task = runner.start(call, call.context)
    try:
        while not runner.stopped:
            try:
                runner.serve()
            except Exception as exc:  # it was meant for the task, so the coroutine may catch it
                # Drop this greenlet's frames: the coroutine's own frames show where the task is.
                loop.call_soon_threadsafe(call.interrupt, exc.with_traceback(None))
            except BaseException as exc:  # re-raised below, after the coroutine has cleaned up
                call.interruption = exc
                loop.call_soon_threadsafe(call.cancel)
    finally:
        runner.detach()
        call.task = None  # break a reference cycle that would keep the task's arguments alive
    if call.interruption is not None:
        raise call.interruption.with_traceback(call.traceback())
    return call.outcome()


def _run_inside_step(loop: Any, body: Coroutine[Any, Any, Any], around: Around | None) -> Any:
    """Run ``body`` for a coroutine that waits for it without ``await``, as in ``task.apply()``."""
    state = AsyncioState.suspend()
    assert state is not None
    loop.switcher.release_loop(state)
    try:
        return _run_in_greenlet(loop, body, around)
    finally:
        state.restore()
        loop.switcher.watch()


def _run_in_thread(loop: Any, body: Coroutine[Any, Any, Any], around: Around | None) -> Any:
    """Run ``body`` in the thread of ``loop``, and wait for it."""
    ended = threading.Event()
    call = CoroutineCall(body, around, ended.set)
    try:
        loop.call_soon_threadsafe(_launch, loop, call)
    except RuntimeError:  # the loop has been closed meanwhile
        body.close()
        raise
    while not ended.wait(ALIVE_CHECK_INTERVAL) and not loop.is_closed():
        pass
    call.task = None  # break the reference cycle
    return call.outcome()


def _launch(loop: asyncio.AbstractEventLoop, call: CoroutineCall) -> None:
    call.task = loop.create_task(call, context=call.context)


class EventLoop:
    """A running event loop and its thread. Once stopped, it cannot be restarted."""

    def __init__(self, backend: Backend, timer: Timer | None, block_after: float, around: Around | None) -> None:
        """Start the loop. With a ``timer``, log any task that blocks it for ``block_after`` seconds.

        That applies only to pools that are not green. In green pools, execution/watchdog/blocking.py watches the hub.
        """
        self._around = around
        self._run = _run_in_greenlet if backend.green else _run_in_thread
        started = threading.Event()
        created: list[asyncio.AbstractEventLoop] = []
        self._thread = threading.Thread(
            target=_serve, args=(created, started, backend.green), name="greenworker-asyncio", daemon=True
        )
        contextvars.Context().run(self._thread.start)
        if not started.wait(START_TIMEOUT) or not created:
            raise RuntimeError(f"the event loop for async tasks did not start within {START_TIMEOUT:g} s")
        self._loop = created[0]
        self._watch: Ticker | None = None
        if timer is not None and not backend.green:
            watch = CoroutineWatch(self._loop, self._thread.ident or 0, block_after)
            self._watch = Ticker(timer, PING_INTERVAL, watch.check)

    @property
    def closed(self) -> bool:
        """Whether the loop has stopped or died."""
        return self._loop.is_closed()

    def run(self, body: Coroutine[Any, Any, Any]) -> Any:
        """Run ``body`` with the caller's contextvars. Return its result or raise its exception.

        Other tasks run meanwhile. See the module's rules for exceptions raised in the caller while it waits.
        """
        return self._run(self._loop, body, self._around)

    def stop(self) -> None:
        """Cancel all coroutines, and stop the loop and its thread."""
        if self._watch is not None:
            self._watch.stop()
        with contextlib.suppress(RuntimeError):  # the loop has died
            self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(STOP_TIMEOUT)
        if self._thread.is_alive():
            logger.warning("The event loop of async tasks did not stop within %g s; abandoning it", STOP_TIMEOUT)


class MainThreadLoop:
    """An event loop that runs only while the main thread waits for it."""

    def __init__(self, around: Around | None) -> None:
        self._around = around
        self._loop = asyncio.SelectorEventLoop()

    @staticmethod
    def can_run() -> bool:
        """Return whether the caller is the main thread, and not inside a coroutine."""
        return threading.current_thread() is threading.main_thread() and asyncio._get_running_loop() is None

    def run(self, body: Coroutine[Any, Any, Any]) -> Any:
        """See ``EventLoop.run``."""
        call = CoroutineCall(body, self._around, self._loop.stop)
        task = call.task = self._loop.create_task(call, context=call.context)
        interruption: BaseException | None = None
        while not task.done():
            try:
                self._loop.run_forever()
            except Exception as exc:  # it was meant for the task, so the coroutine may catch it
                call.interrupt(exc.with_traceback(None))
            except BaseException as exc:  # re-raised below, after the coroutine has cleaned up
                interruption = exc
                call.cancel()
        call.task = None  # break the reference cycle
        if interruption is not None:
            raise interruption.with_traceback(call.traceback())
        return call.outcome()

    def run_until_readable(self, fd: int) -> None:
        """Run the loop until ``fd`` has data."""
        self._loop.add_reader(fd, self._loop.stop)
        _run_until_stopped(self._loop)
        self._loop.remove_reader(fd)

    def stop(self) -> None:
        """Cancel all coroutines, and close the loop."""
        _cancel_all(self._loop)
        self._loop.close()


def _serve(created: list[asyncio.AbstractEventLoop], started: threading.Event, green: bool) -> None:
    """Create a loop, append it to ``created``, set ``started``, and run the loop in the calling thread."""
    try:
        try:
            loop = SharedLoop() if green else asyncio.SelectorEventLoop()
            asyncio.set_event_loop(loop)
            created.append(loop)
        finally:
            started.set()
        try:
            _run_until_stopped(loop)
        finally:
            _cancel_all(loop)
            loop.close()
    except BaseException:  # nothing else would log it
        logger.exception("The event loop of async tasks failed")


def _run_until_stopped(loop: asyncio.AbstractEventLoop) -> None:
    """Run until ``loop.stop()`` is called, even if an asyncio task spawned by a coroutine raises SystemExit."""
    while True:
        try:
            loop.run_forever()
            return
        except EXIT_EXCEPTIONS as exc:
            logger.warning("An asyncio task spawned by an async task raised %r; the event loop keeps running", exc)


def _cancel_all(loop: asyncio.AbstractEventLoop) -> None:
    """Cancel every asyncio task and wait briefly for them to finish. Call this in the loop's thread."""
    tasks = asyncio.all_tasks(loop)
    for task in tasks:
        task.cancel()
    if tasks:
        loop.run_until_complete(asyncio.wait(tasks, timeout=CANCEL_TIMEOUT))
    loop.run_until_complete(loop.shutdown_asyncgens())
