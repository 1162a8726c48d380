"""The loop that ``asyncio.get_event_loop()`` gives to green tasks. As under prefork, there is one for the process.

With a loop for each task, a global client would hand one loop's connections to another. Taking turns would cost the
tasks without such a client their concurrency. So the loop runs in a green thread, and serves all tasks at once.

Rule: a task that runs, stops or closes the loop, or lists its asyncio tasks, affects only what it has started itself.
"""

from __future__ import annotations

import _thread
import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any
from weakref import ref

from greenlet import getcurrent

from greenworker.base.current import CurrentRun, current_run
from greenworker.green.aio.runners import BoundCoroutine, SharedLoop, StepRunner
from greenworker.green.hub_process import HUB_PROCESS
from greenworker.green.task_runs import at_run_end, run_of_slot


class LoopUser:
    """The state that a task would have in a loop of its own."""

    def __init__(self, runner: StepRunner | None = None) -> None:
        self.runner = runner
        self.tasks: set[Any] = set()  # weak references: see ``loops._track_tasks_per_loop``
        self.stopping = asyncio.Event()
        self.executor: Any = None
        self.is_running = False
        self.was_interrupted = False

    def cancel_tasks(self) -> None:
        for reference in self.tasks.copy():
            if (task := reference()) is not None:
                task.get_loop().call_soon_threadsafe(task.cancel)


class DefaultLoop(SharedLoop):
    """An existing loop is converted to this class, because the project may hold references to it."""

    def start(self) -> None:
        """Take the place of ``__init__``, and run the loop. It does not yield."""
        self._users: dict[CurrentRun | None, LoopUser] = {}
        self._outsider = LoopUser()  # for code outside a running task
        self.prepare_for_runners()
        self.switcher.run_soon(partial(Context().run, _thread.start_new_thread, self._serve, ()))

    def _serve(self) -> None:
        self.greenlet = getcurrent()
        while True:
            with suppress(SystemExit, KeyboardInterrupt):  # the asyncio task that raised it also has it as its outcome
                super().run_forever()

    def _user(self) -> LoopUser:
        run = run_of_slot()
        if run is not None and run not in self._users:
            self._users[run] = LoopUser(StepRunner(self))
            at_run_end(run, partial(self._remove_user, run))
        return self._users.get(current_run(), self._outsider)

    def _remove_user(self, run: CurrentRun) -> None:
        user = self._users.pop(run)
        assert user.runner is not None
        user.runner.detach()
        if user.was_interrupted:
            user.cancel_tasks()

    @property
    def own_tasks(self) -> set[Any]:
        return self._user().tasks

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        runner = self._user().runner
        if runner is not None and asyncio.iscoroutine(coro):
            if runner.greenlet is getcurrent() and not self.is_running():
                runner.stopped = False  # its steps wait for ``run_until_complete``
            coro = BoundCoroutine(coro, runner)
        task = super().create_task(coro, **options)
        if sys.version_info >= (3, 14):  # earlier versions have ``loops._track_tasks_per_loop``
            self.own_tasks.add(ref(task, self.own_tasks.discard))
        return task

    def run_until_complete(self, future: Any) -> Any:
        if asyncio._get_running_loop() is not None:
            raise RuntimeError("This event loop is already running")
        user = self._user()
        runner = user.runner
        if runner is None or runner.greenlet is not getcurrent():  # a thread, for which the loop runs the steps itself
            if runner is not None and not user.is_running:
                runner.detach()
            runner = StepRunner(self)

        def wake() -> None:
            if not has_returned:
                runner.stop()
                runner.wake()

        has_returned = False
        future = asyncio.ensure_future(future, loop=self)
        self.call_soon_threadsafe(future.add_done_callback, lambda _: self.switcher.run_soon(wake))
        user.is_running = True
        runner.stopped = False
        try:
            runner.serve()
        except BaseException:
            user.was_interrupted = True
            raise
        finally:
            has_returned = True
            user.is_running = False
            runner.detach()  # other tasks may depend on what this one has left running, such as a client's reader
        return future.result()

    def run_forever(self) -> None:
        stopping = self._user().stopping
        self.run_until_complete(stopping.wait())
        stopping.clear()

    def stop(self) -> None:
        self.call_soon_threadsafe(self._user().stopping.set)

    def is_running(self) -> bool:
        return asyncio._get_running_loop() is self or self._user().is_running

    def _check_running(self) -> None:
        """Let ``_serve`` start, whoever is waiting for it."""

    def close(self) -> None:
        self._user().cancel_tasks()

    def set_default_executor(self, executor: Any) -> None:
        self._user().executor = executor

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:  # type: ignore[override]
        return super().run_in_executor(executor or self._user().executor, func, *args)

    async def shutdown_asyncgens(self) -> None:
        """Do nothing: other tasks are using theirs."""

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Do nothing: an executor's threads exit when it is dropped."""


def patch_get_event_loop() -> None:
    """Patch asyncio's policy. Call once, after ``patch_asyncio``."""
    policy_class = vars(asyncio.unix_events)["_UnixDefaultEventLoopPolicy"]
    original_get = policy_class.get_event_loop
    original_set = policy_class.set_event_loop
    creates_loops = sys.version_info < (3, 14)
    main_loop: Any = None

    def set_event_loop(policy: Any, loop: Any) -> None:
        nonlocal main_loop
        original_set(policy, loop)
        is_main_thread = getcurrent().parent is None and _thread.get_native_id() == HUB_PROCESS.pid
        if is_main_thread:
            main_loop = loop

    def get_event_loop(policy: Any) -> Any:
        nonlocal main_loop
        if policy._local._loop is not None:
            return policy._local._loop
        is_in_task = run_of_slot() is not None and _thread.get_native_id() == HUB_PROCESS.pid
        # nest_asyncio replaces the methods of a loop's class.
        if is_in_task and "nest_asyncio" not in sys.modules:
            # Python 3.14 would raise. Each task would then set a new loop, where under prefork only the first does.
            is_new = main_loop is None or main_loop.is_closed()
            if is_new:
                main_loop = policy.new_event_loop()
            if (creates_loops or is_new) and type(main_loop) is asyncio.SelectorEventLoop and _is_unused(main_loop):
                main_loop.__class__ = DefaultLoop
                DefaultLoop.start(main_loop)  # type: ignore[arg-type]
            return main_loop
        if creates_loops:
            policy.set_event_loop(policy.new_event_loop())
        return original_get(policy)

    policy_class.get_event_loop = get_event_loop
    policy_class.set_event_loop = set_event_loop
    if not creates_loops:
        _list_only_own_tasks()


def _list_only_own_tasks() -> None:
    """Keep a task that cancels ``asyncio.all_tasks()`` from cancelling those of others."""
    original = asyncio.all_tasks

    def all_tasks(loop: Any = None) -> set[asyncio.Task[Any]]:
        loop = loop or asyncio.get_running_loop()
        if not isinstance(loop, DefaultLoop):
            return original(loop)
        own = (reference() for reference in loop.own_tasks.copy())
        return {task for task in own if task is not None and not task.done()}

    asyncio.all_tasks = asyncio.tasks.all_tasks = all_tasks


def _is_unused(loop: Any) -> bool:
    """Return False if tasks have to take turns instead: a connection from startup may serve only one at a time."""
    return loop.turns.owner is None and not loop.is_running() and not loop._selector.get_map()
