"""Runs ``async def`` tasks: all on one asyncio event loop, since they share clients and connections that belong to one.

Rules this file keeps:

* In green pools the loop runs in a green thread, and the greenlet of each task makes the steps of its coroutines
  (``green/aio/runners.py``). So limits, logs and the guardian find a coroutine where they find any other task.
* In the other pools the loop runs in a thread, in which the coroutines run, too. A task's own thread only waits.
* An exception that is raised in a greenlet while its coroutine awaits something is passed on to the coroutine. If it is
  an Exception (the soft time limit), it is raised at the ``await``, where it can be caught. Anything else cancels the
  coroutine, which may then clean up.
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
from greenworker.green.aio.runners import CoroutineWrapper, Host, SharedLoop
from greenworker.green.base import Library
from greenworker.green.stacks import describe, describe_task, local_of, place_of, stack_of

logger = logging.getLogger(__name__)

START_TIMEOUT = 10.0  # seconds for the loop's thread to come up
CANCEL_TIMEOUT = 2.5  # seconds that coroutines get to clean up when the loop ends
STOP_TIMEOUT = 5.0  # seconds that `stop` waits for the thread
LOOK_INTERVAL = 30.0  # seconds between two checks that the loop still runs
SIGN_INTERVAL = 1.0  # seconds between two signs of life that the loop is asked for

EXITS = (SystemExit, KeyboardInterrupt)  # asyncio ends its loop when a task raises one of these

# Makes a coroutine of each body, which runs it, then calls the function, and may take some more time to clean up.
Around = Callable[[Coroutine[Any, Any, Any], Callable[[], object]], Coroutine[Any, Any, Any]]


class LoopDiedError(RuntimeError):
    """The event loop ended while a coroutine was running on it."""


class Call(CoroutineWrapper):
    """A task's coroutine: keeps its outcome, and lets an exception of our choice be raised in it.

    ``on_end`` is called when there is an ``outcome``. Where slots are threads, both are written in the loop's thread.
    """

    def __init__(self, body: Coroutine[Any, Any, Any], around: Around | None, on_end: Callable[[], object]) -> None:
        super().__init__(body if around is None else around(body, self._clean_up))
        self.context = contextvars.copy_context()
        self._is_cleaning_up = False
        self._on_end = on_end
        self._pending: Exception | None = None
        self._result: Any = None
        self._error: BaseException | None = LoopDiedError("the event loop of async tasks ended before the task did")
        self.task: asyncio.Task[Any] | None = None

    def outcome(self) -> Any:
        """What the coroutine has returned, or raised."""
        if self._error is not None:
            raise self._error
        return self._result

    def place(self) -> TracebackType | None:
        """Where the coroutine was when it was cancelled, if it has ended by that."""
        return None if self._error is None else self._error.__traceback__

    def interrupt(self, exc: Exception) -> None:
        """Raise ``exc`` at the coroutine's ``await``. Called by the loop."""
        if self.task is not None and not self.task.done() and not self._is_cleaning_up:
            self._pending = exc
            self.task.cancel()

    def cancel(self) -> None:
        """Cancel the coroutine. Called by the loop."""
        self._pending = None  # asyncio may make one exception of this and of an interruption just before
        if self.task is not None and not self._is_cleaning_up:
            self.task.cancel()

    def send(self, value: Any) -> Any:
        try:
            return self._body.send(value)
        except BaseException as exc:
            self._end(exc)

    def throw(self, exc: Any, *rest: Any) -> Any:
        pending, self._pending = self._pending, None
        if pending is not None:
            assert self.task is not None
            self.task.uncancel()  # or asyncio.timeout and TaskGroup would still treat it as a cancellation
            exc = pending
        try:
            return self._body.throw(exc)
        except BaseException as raised:
            self._end(raised)

    def _clean_up(self) -> None:
        """The task's own code is over; what comes now is bounded, and must not be broken off."""
        self._is_cleaning_up = True

    def _end(self, exc: BaseException) -> NoReturn:
        """Keep the outcome for the greenlet that waits for it; asyncio sees a coroutine that returns None.

        It would end its loop for a SystemExit, and report errors that it thinks nobody has asked for.
        """
        self._result, self._error = (exc.value, None) if isinstance(exc, StopIteration) else (None, exc)
        self._on_end()
        raise StopIteration


STEPS = frozenset({Call.send.__code__, Call.throw.__code__})


class CoroutineWatch:
    """Names the async task that keeps all others from running: one that waits without ``await``, or computes.

    The worker's timer asks the event loop for a sign of life once a second, and looks at its thread where none comes.
    Written by the timer's thread, but ``_answered_at`` by the loop's thread, too. Times are monotonic.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, thread: int, block_after: float) -> None:
        self._loop = loop
        self._thread = thread
        self._block_after = block_after
        self._asked_at = self._answered_at = 0.0  # 0.0: not answered yet
        self._told = False
        self._ask()

    def look(self) -> None:
        """To be called every SIGN_INTERVAL. Does not wait."""
        if self._answered_at:
            if self._told:
                logger.warning("Async tasks run again, after %.1f s", self._answered_at - self._asked_at)
            self._ask()
            return
        seconds = time.monotonic() - self._asked_at
        if seconds >= self._block_after and not self._told:
            self._told = True
            logger.warning(
                "No async task has run for %.1f s: %s. Await what waits, or call it with asyncio.to_thread",
                *(seconds, self._culprit()),
            )

    def _ask(self) -> None:
        self._told, self._answered_at, self._asked_at = False, 0.0, time.monotonic()
        try:
            self._loop.call_soon_threadsafe(self._answer)
        except RuntimeError:
            self._told = True  # it is closed: there is nothing to tell

    def _answer(self) -> None:
        self._answered_at = time.monotonic()

    def _culprit(self) -> str:
        """Who holds up the loop, and where."""
        stack = stack_of(self._thread)
        for depth, frame in enumerate(stack):
            if frame.f_code in STEPS:
                current = local_of(frame, "self").context.get(CURRENT)
                task = None if current is None else current.task_context()
                who = describe_task(task.task or "", task.id or "") if task is not None else "a coroutine"
                return f"{who} is at {place_of(stack[: depth + 1])}"
        return f"a coroutine that a task has started is at {describe(stack[0])}" if stack else "its thread is gone"


def _run_hosted(loop: Any, body: Coroutine[Any, Any, Any], around: Around | None) -> Any:
    """Run ``body`` on ``loop``, but in the calling greenlet."""
    host = Host(loop)
    call = Call(body, around, host.end)
    call.task = host.start(call, call.context)
    ending: BaseException | None = None
    try:
        while not host.over:
            try:
                host.serve()
            except Exception as exc:  # whatever it is, it was meant for the task, so the coroutine may catch it
                # Without this greenlet's frames: those of the coroutine tell where the task is.
                loop.call_soon_threadsafe(call.interrupt, exc.with_traceback(None))
            except BaseException as exc:  # raised below, when the coroutine has cleaned up
                ending = exc
                loop.call_soon_threadsafe(call.cancel)
    finally:
        host.leave()
        call.task = None  # else they would keep each other, and the task's arguments, until a garbage collection
    if ending is not None:
        raise ending.with_traceback(call.place())
    return call.outcome()


def _run_in_thread(loop: Any, body: Coroutine[Any, Any, Any], around: Around | None) -> Any:
    """Run ``body`` in the thread of ``loop``, and wait for it."""
    ended = threading.Event()
    call = Call(body, around, ended.set)
    try:
        loop.call_soon_threadsafe(_launch, loop, call)
    except RuntimeError:  # it was stopped in the meantime
        body.close()
        raise
    while not ended.wait(LOOK_INTERVAL) and not loop.is_closed():
        pass
    call.task = None  # as above
    return call.outcome()


def _launch(loop: asyncio.AbstractEventLoop, call: Call) -> None:
    call.task = loop.create_task(call, context=call.context)


class EventLoop:
    """Owns the event loop and its thread, which start with the first coroutine.

    Any greenlet of the hub that made it may call ``run`` (or any thread, in pools without green threads).
    """

    def __init__(self, library: Library, timer: Timer | None, block_after: float, around: Around | None = None) -> None:
        """With ``timer``, a task is logged that keeps the others from running for ``block_after`` seconds.

        Only in pools without green threads: in the others, the hub is watched (blocks.py).
        """
        self._timer = timer
        self._block_after = block_after
        self._around = around
        self._run = _run_hosted if library.green else _run_in_thread
        self._green = library.green
        self._looks: Ticker | None = None
        self._guard = threading.Lock()  # held while starting and stopping
        self._loop: Any = None
        self._thread: threading.Thread | None = None

    def run(self, body: Coroutine[Any, Any, Any]) -> Any:
        """Run ``body`` to its end, with the caller's contextvars; returns what it returns, and raises what it raises.

        Others run in the meantime. The rules above say what happens to an exception that is raised in the caller while
        it waits.
        """
        try:
            loop = self._running()
        except BaseException:  # also a time limit while the loop started
            body.close()
            raise
        return self._run(loop, body, self._around)

    def stop(self) -> None:
        """Cancel all coroutines, end the loop and its thread. Harmless before the first ``run`` and twice."""
        with self._guard:
            loop, thread = self._loop, self._thread
            self._loop = self._thread = None
            self._look_no_more()
        if loop is None or thread is None:
            return
        with contextlib.suppress(RuntimeError):  # it has died
            loop.call_soon_threadsafe(loop.stop)
        thread.join(STOP_TIMEOUT)
        if thread.is_alive():
            logger.warning("the event loop of async tasks has not ended after %g s; it is left behind", STOP_TIMEOUT)

    def _running(self) -> Any:
        with self._guard:
            if self._loop is None or self._loop.is_closed():
                self._start()
            return self._loop

    def _start(self) -> None:
        up = threading.Event()
        made: list[Any] = []
        thread = threading.Thread(target=_serve, args=(made, up, self._green), name="greenworker-asyncio", daemon=True)
        contextvars.Context().run(thread.start)
        if not up.wait(START_TIMEOUT) or not made:
            raise RuntimeError(f"the event loop for async tasks did not start within {START_TIMEOUT:g} s")
        self._loop, self._thread = made[0], thread
        self._look_no_more()  # at one that died
        if self._timer is not None and not self._green:
            watch = CoroutineWatch(self._loop, thread.ident or 0, self._block_after)
            self._looks = Ticker(self._timer, SIGN_INTERVAL, watch.look)

    def _look_no_more(self) -> None:
        if self._looks is not None:
            self._looks.stop()


def _serve(made: list[Any], up: threading.Event, green: bool) -> None:
    """Run a loop in the calling thread, and tell ``up`` when it is in ``made``."""
    try:
        try:
            loop = SharedLoop() if green else asyncio.SelectorEventLoop()
            asyncio.set_event_loop(loop)
            made.append(loop)
        finally:
            up.set()
        try:
            run_on(loop)
        finally:
            end_all(loop)
            loop.close()
    except BaseException:  # nobody else would report it
        logger.exception("the event loop of async tasks failed")


def run_on(loop: asyncio.AbstractEventLoop) -> None:
    """Run until ``loop.stop()`` is called, even if asyncio tasks that coroutines have started raise SystemExit."""
    while True:
        try:
            loop.run_forever()
            return
        except EXITS as exc:
            logger.warning("a task that an async task started raised %r; the event loop goes on for the others", exc)


def end_all(loop: asyncio.AbstractEventLoop) -> None:
    """Cancel every asyncio task, and give them a while to end. To be called in the loop's thread."""
    tasks = asyncio.all_tasks(loop)
    for task in tasks:
        task.cancel()
    if tasks:
        loop.run_until_complete(asyncio.wait(tasks, timeout=CANCEL_TIMEOUT))
    loop.run_until_complete(loop.shutdown_asyncgens())
