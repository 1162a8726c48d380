"""asyncio's event loops on green threads: any number of them side by side, each in the greenlet that runs it.

asyncio knows one running loop for each native thread, and a loop that waits keeps its thread from doing anything else.
So ``mend`` changes three things, once asyncio was imported:

* Loops wait in the hub, for their epoll descriptor, which can be polled like a socket (HubSelector).
* What asyncio keeps for the native thread (the running loop, the current task, the hooks of async generators) belongs
  to the greenlet that runs the loop's callbacks. It is put aside while any other greenlet runs (Apart).
* Each loop knows its own asyncio tasks, of which asyncio has one set for the process (_keep_tasks_by_loop).

``green/aio/runners.py`` builds on it, for loops that many tasks share.

The rule this file keeps: nobody pays for it who does not use asyncio. Switches of greenlets are watched only from the
moment at which a loop begins to run callbacks until it waits again.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
import time
from asyncio import unix_events
from asyncio.events import _get_running_loop, _set_running_loop
from asyncio.tasks import _enter_task, _leave_task
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from contextvars import Context
from functools import partial
from typing import Any, NamedTuple
from weakref import ReferenceType, ref

import greenlet

from greenworker.green.aio.hub_calls import HubCalls
from greenworker.green.base import Library
from greenworker.green.run_queue import LONGEST_TURN

logger = logging.getLogger(__name__)

FOREVER = 3_600.0  # seconds of one wait of a loop that has nothing to do
MAX_THREADS = 32  # for ``asyncio.to_thread``, in the whole process; the most that asyncio gives one loop


class Inside(NamedTuple):
    """What asyncio keeps for a native thread while a loop runs callbacks there."""

    loop: Any
    task: asyncio.Task[Any] | None
    hooks: Any  # those of ``sys.get_asyncgen_hooks``

    @classmethod
    def now(cls) -> Inside | None:
        """The thread's own; None if it has no running loop."""
        loop = _get_running_loop()
        return None if loop is None else cls(loop, asyncio.current_task(loop), sys.get_asyncgen_hooks())

    @classmethod
    def take(cls) -> Inside | None:
        """The same, but taken from the thread, which then has no running loop any more."""
        inside = cls.now()
        if inside is not None:
            if inside.task is not None:
                _leave_task(inside.loop, inside.task)
            sys.set_asyncgen_hooks(None, None)
            _set_running_loop(None)
        return inside

    def give(self) -> None:
        """Make it the thread's."""
        _set_running_loop(self.loop)
        sys.set_asyncgen_hooks(*self.hooks)
        if self.task is not None:
            _enter_task(self.loop, self.task)


class Apart:
    """Keeps each greenlet's Inside apart from the others'. There is one for the thread whose hub serves the tasks.

    A loop's greenlet takes its own with it when it waits. But a callback may call something that switches to the hub,
    such as ``time.sleep``. For these cases ``greenlet.settrace`` tells of switches.

    ``lender`` is the greenlet of a loop that waits while another one makes a step of a coroutine for it. If that one
    switches to the hub, the loop goes on meanwhile.
    """

    def __init__(self, library: Library) -> None:
        self.hub: Any = library.hub()
        self.lender: Any = None
        self.run_soon = library.run_soon
        self._find_hub = library.hub
        self._left: dict[Any, Inside] = {}  # of greenlets that wait within a callback
        self._watching = False
        self._next: Callable[[str, Any], object] | None = None  # whoever else is told of switches
        self._trace = self._on_switch  # one object, to be recognized

    def watch(self) -> None:
        """The calling greenlet goes on to run callbacks of a loop."""
        if not self._watching:
            self._watching = True
            self.hub = self._find_hub()
            self._next = greenlet.settrace(self._trace)

    def rest(self) -> None:
        """Nobody runs callbacks now: stop watching, unless a greenlet is still to get its Inside back."""
        if self._watching and not self._left and greenlet.gettrace() is self._trace:
            self._watching = False
            greenlet.settrace(self._next)

    def let_lender_go_on(self, inside: Inside) -> None:
        """Have the hub switch to the lender, soon. It gets ``inside`` back."""
        lender, self.lender = self.lender, None
        self._left[lender] = inside
        self.run_soon(lender.switch)

    def _on_switch(self, event: str, greenlets: tuple[Any, Any]) -> None:
        origin, target = greenlets
        if self._next is not None:
            self._next(event, greenlets)
        if target is self.hub:
            inside = Inside.take()
            if inside is None:
                self.rest()
                return
            if not origin.dead:
                self._left[origin] = inside
            if self.lender is not None:
                self.let_lender_go_on(inside)
            else:
                inside.loop._write_to_self()  # it may wait, and not know of what was called since
        elif self._left:
            left = self._left.pop(target, None)
            if left is not None:
                left.give()


def _selector_class(library: Library, apart: Apart) -> Any:
    """The class of selectors that wait in the hub. Made here, as its base is one from before patching."""
    base: Any = library.original("selectors", "EpollSelector")

    class HubSelector(base):  # type: ignore[misc]
        """``ring`` ends a wait, or the next one. Any thread may call it."""

        def __init__(self) -> None:
            super().__init__()
            self._waiter = library.make_waiter()
            self.ring = self._waiter.ring
            self._went_on = time.monotonic()  # since then no other greenlet has run

        def select(self, timeout: float | None = None) -> Any:
            found = super().select(0)
            busy = found or (timeout is not None and timeout <= 0)
            if busy:
                self.take_turns()
                apart.watch()
                return found
            self._wait(FOREVER if timeout is None else timeout)
            return super().select(0)

        def take_turns(self) -> None:
            """Let others run, if this loop has run for long."""
            if time.monotonic() - self._went_on > LONGEST_TURN:
                self._wait(0.0)

        def _wait(self, timeout: float) -> None:
            inside = None
            if apart.lender is None:  # else _on_switch does it: this loop runs within a step of another one's
                inside = Inside.take()
                apart.rest()
            try:
                self._waiter.wait(self.fileno(), timeout)
            finally:
                if inside is not None:
                    inside.give()
                apart.watch()
                self._went_on = time.monotonic()

        def close(self) -> None:
            self._waiter.close()
            super().close()

    return HubSelector


def mend(library: Library) -> None:
    """Have asyncio's loops run as told above. To be called once, in the thread whose hub serves the tasks."""
    library.let_greenlets_nest()
    apart = Apart(library)
    hub_selector = _selector_class(library, apart)
    native_selector = library.original("selectors", "EpollSelector")
    thread_ident = library.original("_thread", "get_ident")
    home = thread_ident()
    native: Any = asyncio.SelectorEventLoop
    threads = Threads(library)

    class GreenEventLoop(native):  # type: ignore[misc]
        """asyncio's own loop, which waits in the hub. In other native threads it waits as before."""

        apart: Apart

        def __init__(self, selector: Any = None) -> None:
            self.own_tasks: set[ReferenceType[asyncio.Task[Any]]] = set()
            self._ring = None
            if selector is None and thread_ident() == home:
                selector = hub_selector()
                self._ring = selector.ring
            super().__init__(selector or native_selector())

        def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
            """asyncio's default executor, which ``asyncio.to_thread`` uses, is for what computes, or waits in C code.

            So it has native threads here, too.
            """
            if executor is None and self._default_executor is None and thread_ident() == home:
                self._check_closed()
                return threads.run(self, partial(func, *args))
            return super().run_in_executor(executor, func, *args)  # type: ignore[no-any-return]

        def add_signal_handler(self, sig: int, callback: Callable[..., object], *args: Any) -> None:
            """Refused, as in any thread but the main one: the worker would not hear of signals any more."""
            raise RuntimeError(
                f"add_signal_handler({sig!r}): signals are meant for the worker, and its tasks cannot handle them; use "
                f"signal.signal in the app's module, or greenworker's own signals, such as worker_shutting_down"
            )

        # Without the pair of sockets by which other loops are woken: each asyncio.run would open two more files.

        def _make_self_pipe(self) -> None:
            if self._ring is None:
                super()._make_self_pipe()

        def _close_self_pipe(self) -> None:
            if self._ring is None:
                super()._close_self_pipe()

        def _write_to_self(self) -> None:
            if self._ring is None:
                super()._write_to_self()
            else:
                self._ring()

    GreenEventLoop.apart = apart
    for module in asyncio, unix_events:
        for name in "SelectorEventLoop", "EventLoop", "_UnixSelectorEventLoop":  # all the names that it has
            if getattr(module, name, None) is native:
                setattr(module, name, GreenEventLoop)
    policy: Any = unix_events._UnixDefaultEventLoopPolicy
    policy._loop_factory = GreenEventLoop
    # asyncio.set_event_loop is for the green thread alone, even if asyncio was imported before patching.
    policy._Local = type("_Local", (threading.local,), {"_loop": None, "_set_called": False})
    if sys.version_info < (3, 14):
        policy.get_event_loop = _get_event_loop
    _wait_for_children_by_waitpid()
    if sys.version_info < (3, 14):
        _keep_tasks_by_loop()


def _get_event_loop(policy: Any) -> Any:
    """``asyncio.get_event_loop()`` makes a loop if there is none, as in the main thread, where Celery's tasks run.

    Each green thread has its own. From Python 3.14 on, there has to be one.
    """
    if policy._local._loop is None:
        policy.set_event_loop(policy.new_event_loop())
    return policy._local._loop


def _keep_tasks_by_loop() -> None:
    """Have ``asyncio.all_tasks`` look through the tasks of one loop alone.

    ``asyncio.run`` ends with a call of it. asyncio's own looks through all tasks of the process, those that are over
    and wait for the garbage collector included. With 2,000 loops at once, that took longer than all their work. From
    Python 3.14 on, it is quick by itself.
    """
    tasks: Any = asyncio.tasks
    of_the_process = tasks._all_tasks if sys.version_info < (3, 12) else tasks._scheduled_tasks
    add_to_all, find_in_all = of_the_process.add, asyncio.all_tasks

    def add(task: asyncio.Task[Any]) -> None:
        try:
            own: set[ReferenceType[asyncio.Task[Any]]] = task.get_loop().own_tasks  # type: ignore[attr-defined]
        except AttributeError:  # a loop of another library
            add_to_all(task)
        else:
            own.add(ref(task, own.discard))

    def all_tasks(loop: Any = None) -> set[asyncio.Task[Any]]:
        loop = loop or asyncio.get_running_loop()
        own = (reference() for reference in getattr(loop, "own_tasks", set()).copy())
        return find_in_all(loop) | {task for task in own if task is not None and not task.done()}

    of_the_process.add = add
    asyncio.all_tasks = tasks.all_tasks = all_tasks


class Threads:
    """Runs functions that loops wait for in up to MAX_THREADS native threads, which end when no call is queued."""

    def __init__(self, library: Library) -> None:
        self._library = library
        self._start_thread = library.original("_thread", "start_new_thread")
        self._surroundings: Callable[[], AbstractContextManager[None]] | None = None  # known with the first thread
        self._lock = library.original("_thread", "allocate_lock")()  # for the next two
        self._calls: deque[Callable[[], None]] = deque()
        self._count = 0

    def run(self, loop: Any, function: Callable[[], Any]) -> asyncio.Future[Any]:
        """Call ``function`` in a thread; returns the future of ``loop`` that gets what it returns or raises."""
        if self._surroundings is None:
            self._surroundings = self._library.share_with_threads(HubCalls(self._library).share)
        future: asyncio.Future[Any] = loop.create_future()
        call = partial(self._work, loop, future, function)
        with self._lock:
            if self._count < MAX_THREADS:
                self._start_thread(self._serve, (self._surroundings,))
                self._count += 1
            self._calls.append(call)
        return future

    def _serve(self, surroundings: Callable[[], AbstractContextManager[None]]) -> None:
        with surroundings():
            while True:
                with self._lock:
                    if not self._calls:
                        self._count -= 1
                        return
                    call = self._calls.popleft()
                Context().run(call)
                del call  # so that its arguments are not finalized under the lock

    @staticmethod
    def _work(loop: Any, future: asyncio.Future[Any], function: Callable[[], Any]) -> None:
        if future.cancelled():
            return
        try:
            settle = partial(future.set_result, function())
        except BaseException as exc:  # raised again in the coroutine that waits for it
            settle = partial(future.set_exception, exc)
        with suppress(RuntimeError):  # the loop was closed
            loop.call_soon_threadsafe(lambda: None if future.done() else settle())


def replace_uvloop() -> None:
    """Have uvloop, whose loops would block the hub while they wait, make asyncio's. To be called when it was imported.

    Projects switch it on for their web servers, often in a module that their tasks import, too.
    """
    uvloop: Any = sys.modules["uvloop"]
    native: Any = asyncio.SelectorEventLoop

    class Loop(native):  # type: ignore[misc]
        told = False

        def __init__(self) -> None:
            if not Loop.told:
                Loop.told = True
                logger.info("uvloop cannot wait in green threads: asyncio's own event loops are used in its place")
            super().__init__()

    uvloop.Loop = Loop


def _wait_for_children_by_waitpid() -> None:
    """Have asyncio wait for subprocesses by ``os.waitpid``, which is patched, in a green thread for each.

    Its other ways do not work: gevent takes the exit status of each child at once, before asyncio can open a pidfd for
    it, and ``os.waitid`` would block everything.
    """
    names: Any = unix_events
    names.can_use_pidfd = lambda: False
    watcher = getattr(names, "ThreadedChildWatcher", None) or names._ThreadedChildWatcher
    watcher._do_waitpid = _wait_for_child


def _wait_for_child(watcher: Any, loop: Any, pid: int, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
    _, status = os.waitpid(pid, 0)
    watcher._threads.pop(pid, None)
    if not loop.is_closed():
        loop.call_soon_threadsafe(callback, pid, os.waitstatus_to_exitcode(status), *args)
