"""asyncio event loops on green threads: any number can run side by side, each in its own greenlet.

asyncio assumes one running loop per native thread, and a waiting loop blocks its whole thread. So once asyncio is
imported, ``patch_asyncio`` changes three things:

* A loop waits in the hub, on its epoll descriptor, which can be polled like a socket (HubSelector).
* asyncio's per-thread state (the running loop, the current task, the async generator hooks) belongs to the greenlet
  that runs the loop's callbacks. It is saved while any other greenlet runs (StateSwitcher).
* Each loop tracks its own asyncio tasks, instead of sharing one process-wide set (_track_tasks_per_loop).

``green/aio/runners.py`` builds on this for loops that many tasks share. With any other loop, they take turns.

Rule: code that does not use asyncio pays nothing. Greenlet switches are traced only from when a loop starts running
callbacks until it waits again.
"""

from __future__ import annotations

import asyncio
import os
import selectors
import socket
import sys
import threading
import time
from asyncio.events import _get_running_loop, _set_running_loop
from asyncio.tasks import _enter_task, _leave_task
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from typing import Any
from weakref import ReferenceType, ref

from greenworker.base.current import CURRENT, for_current_task
from greenworker.green import unpatching
from greenworker.green.aio.executor import NativeExecutor, run_in_green_thread
from greenworker.green.aio.lag import LOOP_LAG
from greenworker.green.aio.polling import patch_polling
from greenworker.green.aio.tls_buffers import share_tls_buffers
from greenworker.green.aio.turns import Turns
from greenworker.green.base import Backend
from greenworker.green.leftovers import instances_of
from greenworker.green.shared import TIME_SLICE
from greenworker.green.switches import switches
from greenworker.green.task_runs import run_of_slot

if sys.platform != "win32":
    from asyncio import unix_events

FOREVER = 3_600.0  # seconds; the select timeout of an idle loop


class AsyncioState:
    """asyncio's per-thread state while a loop is running callbacks."""

    __slots__ = ("hooks", "loop", "task")

    def __init__(self, loop: Any) -> None:
        """Read the state of the calling thread, in which ``loop`` is running."""
        self.loop = loop
        self.task = asyncio.current_task(loop)
        self.hooks = sys.get_asyncgen_hooks()

    @staticmethod
    def suspend() -> AsyncioState | None:
        """Return the thread's state and clear it. Return None if the thread has no running loop."""
        loop = _get_running_loop()
        if loop is None:
            return None
        state = AsyncioState(loop)
        if state.task is not None:
            _leave_task(loop, state.task)
        sys.set_asyncgen_hooks(None, None)
        _set_running_loop(None)
        return state

    def restore(self) -> None:
        """Install this state in the current thread."""
        _set_running_loop(self.loop)
        sys.set_asyncgen_hooks(*self.hooks)
        if self.task is not None:
            _enter_task(self.loop, self.task)


class StateSwitcher:
    """Saves and restores each greenlet's AsyncioState. There is one, for the thread whose hub runs the tasks.

    A loop's greenlet saves its own state when it waits. But a callback may call something that switches to the hub,
    such as ``time.sleep``. ``green/switches`` reports those switches.

    ``waiting_loop`` is the greenlet of a loop that is waiting while another greenlet runs a coroutine step for it. If
    that step switches to the hub, the loop resumes in the meantime.
    """

    def __init__(self, backend: Backend) -> None:
        self.hub: Any = backend.hub()
        self.waiting_loop: Any = None
        self.run_soon = backend.run_soon
        self._find_hub = backend.hub
        self._saved: dict[Any, AsyncioState] = {}  # by greenlet, for those blocked inside a callback
        self._watching = False
        self._listener = self._on_switch  # the same object each time, which ``switches`` finds faster

    def update_hub(self) -> None:
        """Look up the hub again. A forked process may have a new one, and must never switch to its parent's."""
        self.hub = self._find_hub()

    def watch(self) -> None:
        """Start tracing switches. Call before running a loop's callbacks."""
        if not self._watching:
            self._watching = True
            self.hub = self._find_hub()
            switches.add(self._listener)

    def unwatch(self) -> None:
        """Stop tracing switches, unless a greenlet still needs its state restored. Call when no callbacks run."""
        if self._watching and not self._saved:
            self._watching = False
            switches.remove(self._listener)

    def resume_waiting_loop(self, state: AsyncioState) -> None:
        """Schedule a switch to ``waiting_loop``, which will have ``state`` restored."""
        waiting_loop, self.waiting_loop = self.waiting_loop, None
        self._saved[waiting_loop] = state
        self.run_soon(waiting_loop.switch)

    def release_loop(self, state: AsyncioState) -> None:
        """Let the loop carry on without the current step or callback, whose ``state`` has been suspended."""
        if self.waiting_loop is not None:
            self.resume_waiting_loop(state)
        else:
            state.loop._write_to_self()  # wake the loop, which may be unaware of new callbacks

    def _on_switch(self, origin: Any, target: Any) -> None:
        if target is self.hub:
            state = AsyncioState.suspend()
            if state is None:
                self.unwatch()
                return
            if not origin.dead:
                self._saved[origin] = state
            self.release_loop(state)
        elif self._saved:
            saved = self._saved.pop(target, None)
            if saved is not None:
                saved.restore()


def _selector_class(backend: Backend, switcher: StateSwitcher) -> Any:
    """Create the selector class that waits in the hub. It is built here because its base class must be unpatched."""
    base: Any = backend.original("selectors", "EpollSelector")

    class HubSelector(base):  # type: ignore[misc]
        """``notify`` interrupts the current wait, or the next one. It is thread-safe."""

        def __init__(self) -> None:
            super().__init__()
            self._waiter = backend.make_waiter()
            self.notify = self._waiter.notify
            self._resumed_at = time.monotonic()  # no other greenlet has run since then
            self._selected_at = self._resumed_at  # the start of the loop's current iteration

        def select(self, timeout: float | None = None) -> Any:
            # Two of the three polls for a chunk find nothing, which the bare epoll object tells for far less.
            found = super().select(0) if self._selector.poll(0, 1) else []
            if timeout is None:
                timeout = FOREVER
            if found or timeout <= 0:
                self._selected_at = time.monotonic()
                if self._selected_at - self._resumed_at > TIME_SLICE:
                    self._wait(0.0)
                switcher.watch()
                return found
            # Waking early is harmless, and whole seconds let the waiter reuse its timer.
            self._wait(timeout // 1 or timeout)
            self._selected_at = self._resumed_at
            return super().select(0)

        def yield_if_due(self) -> None:
            """Yield to other greenlets if this loop has used up its time slice. Call after a task's step."""
            now = time.monotonic()
            if now - self._resumed_at > TIME_SLICE:
                LOOP_LAG.note(now - self._selected_at)
                self._wait(0.0)

        def _wait(self, timeout: float) -> None:
            state = None
            # Otherwise this loop runs inside another loop's step, and _on_switch saves the state.
            if switcher.waiting_loop is None:
                state = AsyncioState.suspend()
                switcher.unwatch()
            try:
                self._waiter.wait(self.fileno(), timeout)
            finally:
                if state is not None:
                    state.restore()
                switcher.watch()
                self._resumed_at = time.monotonic()

        def close(self) -> None:
            self._waiter.close()
            super().close()

    return HubSelector


def patch_asyncio(backend: Backend) -> None:
    """Patch asyncio as described in the module docstring. Call once, in the thread whose hub runs the tasks."""
    backend.allow_nested_greenlets()
    switcher = StateSwitcher(backend)
    hub_selector = _selector_class(backend, switcher)
    native_selector = backend.original("selectors", "EpollSelector")
    thread_ident = backend.original("_thread", "get_ident")
    hub_thread = thread_ident()
    native: Any = asyncio.SelectorEventLoop
    threads = NativeExecutor(backend)

    class GreenEventLoop(native):  # type: ignore[misc]
        """asyncio's standard loop, except that it waits in the hub. In other native threads it is unchanged."""

        switcher: StateSwitcher

        def __init__(self, selector: Any = None) -> None:
            self.own_tasks: set[ReferenceType[asyncio.Task[Any]]] = set()
            self.turns = Turns("an asyncio event loop")
            self.idle_since: float | None = None  # monotonic; None during ``run_until_complete``
            self._is_global = CURRENT.get() is None
            self._notify = None
            if selector is None and thread_ident() == hub_thread:
                selector = hub_selector()
                self._notify = selector.notify
            super().__init__(selector or native_selector())

        def take_turn(self) -> None:
            """Wait until no other task uses this loop."""
            run = run_of_slot()
            if run is not None and _get_running_loop() is None and thread_ident() == hub_thread:
                self._is_global |= self.turns.owner not in (None, run)
                self.turns.take(run, self)

        def run_until_complete(self, future: Any) -> Any:
            self.take_turn()
            if super().is_running():
                raise RuntimeError("This event loop is already running")
            self.idle_since = None
            try:
                return super().run_until_complete(future)
            finally:
                self.idle_since = time.monotonic()

        def is_running(self) -> bool:
            """Return False to a task that would only have to wait for its turn. Projects ask before they run a loop."""
            return super().is_running() and not self._runs_for_another_task()

        def close(self) -> None:
            if self._runs_for_another_task():
                self.take_turn()
            super().close()

        def _runs_for_another_task(self) -> bool:
            owner = self.turns.owner
            in_turn = self._is_global and self.idle_since is None and owner is not None and not owner.ended
            return in_turn and run_of_slot() not in (None, owner) and _get_running_loop() is None

        def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
            """Use native threads for the default executor.

            ``asyncio.to_thread`` relies on it for work that is CPU-bound or blocks in C.
            """
            if executor is None and self._default_executor is None and thread_ident() == hub_thread:
                self._check_closed()
                return threads.run(self, for_current_task(partial(func, *args)))
            return super().run_in_executor(executor, func, *args)  # type: ignore[no-any-return]

        # In the executor, a lookup would use up its connect timeout while it waits behind the task's other calls.

        async def getaddrinfo(
            self, host: Any, port: Any, *, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0
        ) -> Any:
            return await self._look_up(socket.getaddrinfo, host, port, family, type, proto, flags)

        async def getnameinfo(self, sockaddr: Any, flags: int = 0) -> Any:
            return await self._look_up(socket.getnameinfo, sockaddr, flags)

        def _look_up(self, function: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
            if thread_ident() != hub_thread:
                return self.run_in_executor(None, function, *args)
            return run_in_green_thread(self, for_current_task(partial(function, *args)))

        def add_signal_handler(self, sig: int, callback: Callable[..., object], *args: Any) -> None:
            """Raise RuntimeError, as in any non-main thread: the worker would stop receiving its signals."""
            raise RuntimeError(
                f"add_signal_handler({sig!r}): tasks cannot handle signals, which are reserved for the worker; use "
                f"signal.signal in the app's module, or one of greenworker's signals, such as worker_shutting_down"
            )

        # Skip the socket pair that normally wakes a loop: it would cost two more descriptors per asyncio.run.

        def _make_self_pipe(self) -> None:
            if self._notify is None:
                super()._make_self_pipe()

        def _close_self_pipe(self) -> None:
            if self._notify is None:
                super()._close_self_pipe()

        def _write_to_self(self) -> None:
            if self._notify is None:
                super()._write_to_self()
            else:
                self._notify()

    GreenEventLoop.switcher = switcher
    unpatching.on_undo(partial(_convert_loops, GreenEventLoop, native))
    for module in asyncio, unix_events:
        for name in "SelectorEventLoop", "EventLoop", "_UnixSelectorEventLoop":  # all of its aliases
            if getattr(module, name, None) is native:
                setattr(module, name, GreenEventLoop)
    policy: Any = unix_events._UnixDefaultEventLoopPolicy
    policy._loop_factory = GreenEventLoop
    # Make asyncio.set_event_loop local to the green thread, even if asyncio was imported before patching.
    policy._Local = type("_Local", (threading.local,), {"_loop": None, "_set_called": False})
    _wait_for_children_by_waitpid()
    _patch_runner()
    patch_polling(backend)
    share_tls_buffers()
    if sys.version_info < (3, 14):
        _track_tasks_per_loop()


def _convert_loops(green: type, native: Any) -> None:
    """Turn the loops that the project has created at import into standard ones, with new descriptors in each child."""
    loops = [loop for loop in instances_of(green) if not loop.is_closed()]

    def renew() -> None:
        while loops:
            loop = loops.pop()
            keys = list(loop._selector.get_map().values())
            loop.__class__, loop._selector = native, selectors.DefaultSelector()
            for key in keys:
                loop._selector.register(key.fileobj, key.events, key.data)
            vars(loop).pop("own_tasks")
            loop._make_self_pipe()

    os.register_at_fork(after_in_child=renew)


def _patch_runner() -> None:
    """Make a global ``asyncio.Runner`` wait for its turn before it schedules a coroutine, which would start at once."""
    runner_class: Any = asyncio.Runner
    original = runner_class.run

    @wraps(original)
    def run(runner: Any, /, *args: Any, **kwargs: Any) -> Any:
        if _get_running_loop() is None and hasattr(getattr(runner, "_loop", None), "take_turn"):
            runner._loop.take_turn()
            with suppress(AttributeError, RuntimeError):  # it has no context, or a thread is using it
                runner._context.run(CURRENT.set, CURRENT.get())  # it keeps that of the first task
        return original(runner, *args, **kwargs)

    runner_class.run = run


def _track_tasks_per_loop() -> None:
    """Make ``asyncio.all_tasks`` scan only the tasks of one loop.

    ``asyncio.run`` calls it on exit. The standard version scans every task in the process, including finished ones that
    await garbage collection. With 2,000 concurrent loops, that took longer than the loops' actual work. Python 3.14
    fixes this.
    """
    tasks: Any = asyncio.tasks
    process_tasks = tasks._scheduled_tasks
    add_to_all, find_in_all = process_tasks.add, asyncio.all_tasks

    def add(task: asyncio.Task[Any]) -> None:
        try:
            own: set[ReferenceType[asyncio.Task[Any]]] = task.get_loop().own_tasks  # type: ignore[attr-defined]
        except AttributeError:  # a third-party loop
            add_to_all(task)
        else:
            own.add(ref(task, own.discard))

    def all_tasks(loop: Any = None) -> set[asyncio.Task[Any]]:
        loop = loop or asyncio.get_running_loop()
        own = (reference() for reference in getattr(loop, "own_tasks", set()).copy())
        return find_in_all(loop) | {task for task in own if task is not None and not task.done()}

    process_tasks.add = add
    asyncio.all_tasks = tasks.all_tasks = all_tasks


def _wait_for_children_by_waitpid() -> None:
    """Make asyncio wait for each subprocess in a green thread, with the patched ``os.waitpid``.

    The alternatives do not work: gevent reaps each child before asyncio can open a pidfd for it, and ``os.waitid``
    would block the whole process.
    """
    names: Any = unix_events
    names.can_use_pidfd = lambda: False
    watcher = getattr(names, "ThreadedChildWatcher", None) or names._ThreadedChildWatcher
    watcher._do_waitpid = _wait_for_child


def _wait_for_child(watcher: Any, loop: Any, pid: int, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
    try:
        _, status = os.waitpid(pid, 0)
        code = os.waitstatus_to_exitcode(status)
    except ChildProcessError:  # others have reaped it, and the code is lost; asyncio's own watcher reports this one
        code = 255
    watcher._threads.pop(pid, None)
    if not loop.is_closed():
        loop.call_soon_threadsafe(callback, pid, code, *args)
