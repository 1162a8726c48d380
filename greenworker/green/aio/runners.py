"""Gives each task that runs on a shared asyncio loop a green thread of its own, in which its coroutines run.

The loop decides when a coroutine makes its next step (from one ``await`` to the next), but switches to the greenlet of
the task's Host to make it. So the coroutines of a task have the ``threading.local`` of its green thread, which is no
other task's.

The rule this file keeps: a step that waits in the hub (``time.sleep``, ``requests.get``, a lock) keeps only its own
task waiting. The loop goes on, and asyncio sees a coroutine that awaits a future, a Late one.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from contextvars import Context
from operator import attrgetter
from typing import Any

from greenlet import getcurrent

from greenworker.green.aio.loops import Apart, Inside


class Late(asyncio.Future[None]):
    """Done when a step is made at last. asyncio cannot cancel it, and so cancels the coroutine at its next ``await``,
    as it does with all that run.
    """

    _asyncio_future_blocking = True  # so asyncio knows that it was awaited

    def cancel(self, msg: Any = None) -> bool:
        """Refused."""
        return False


class CoroutineWrapper(Coroutine[Any, Any, Any]):
    """Shows the state of the coroutine that it wraps, as ``inspect.getcoroutinestate`` and others ask for it.

    By properties, since with ``__getattr__`` each access to any attribute takes twice as long.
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
    cr_suspended = property(attrgetter("_body.cr_suspended"))

    def close(self) -> None:
        self._body.close()

    def __await__(self) -> Generator[Any, Any, Any]:
        return self._body.__await__()  # type: ignore[no-any-return]


class Hosted(CoroutineWrapper):
    """A coroutine whose steps a Host makes, as long as it serves.

    What is needed for a step stands here, too, for there is one at a time, and an object for each would cost a tenth of
    it. ``late`` is set where a step takes longer than a turn of the loop.
    """

    __slots__ = (
        "_argument",
        "_function",
        "_loop_greenlet",
        "_raised",
        "_yielded",
        "context",
        "host",
        "inside",
        "late",
        "made",
    )

    def __init__(self, body: Coroutine[Any, Any, Any], host: Host) -> None:
        super().__init__(body)
        self.host = host
        self.context: Any = None  # the asyncio task's
        self.inside: Inside | None = None
        self.late: Late | None = None
        self.made = True  # whether the last step is done
        self._loop_greenlet = host.loop.greenlet
        self._function: Callable[[Any], Any] = body.send
        self._argument: Any = None
        self._yielded: Any = None
        self._raised: BaseException | None = None

    def send(self, value: Any) -> Any:
        if self.late is None:
            return self._step(self._body.send, value)
        self.late = None
        return self._outcome() if self.made else self._step(self._function, self._argument)  # the host has left

    def throw(self, exc: Any, *rest: Any) -> Any:
        late, self.late = self.late, None
        if late is not None and self.made:  # asyncio has waited for a step, and was told to cancel meanwhile
            awaited = self._outcome()
            if awaited is not None and awaited.cancel():
                return awaited
        return self._step(self._body.throw, exc)

    def make(self) -> None:
        """In the host's greenlet: make a step. What it raises is raised again in the loop's greenlet."""
        try:
            self._yielded = self._function(self._argument)
        except BaseException as exc:
            self._raised = exc
        self.made = True

    def tell(self) -> None:
        """End the loop's wait for a step, if there is one."""
        if self.late is not None:
            with suppress(RuntimeError):  # the loop was closed
                self.late.get_loop().call_soon_threadsafe(self.late.set_result, None)

    def _step(self, function: Callable[[Any], Any], argument: Any) -> Any:
        host, current = self.host, getcurrent()
        if host.over or current is not self._loop_greenlet:
            return function(argument)
        self._function, self._argument, self.context, self.made = function, argument, current.gr_context, False
        if host.busy:
            host.line_up(self)
        else:  # these lines make each step, so they stand here and not in a method of the host
            host.apart.lender = current
            host.greenlet.gr_context = self.context
            host.greenlet.switch(self)
            host.take_turns()
        if self.made:
            return self._yielded if self._raised is None else self._outcome()
        self.late = Late(loop=host.loop)
        return self.late

    def _outcome(self) -> Any:
        """What the coroutine has yielded in the last step, or raised."""
        if self._raised is None:
            return self._yielded
        raised, self._raised = self._raised, None  # else the exception and its traceback would keep each other
        try:
            raise raised
        finally:
            del raised


class SharedLoop(asyncio.SelectorEventLoop):
    """A loop that Hosts make steps for. To be made in the greenlet that will run it."""

    apart: Apart  # see event_loops.mend

    def __init__(self) -> None:
        super().__init__()
        self.greenlet = getcurrent()
        self.take_turns = self._selector.take_turns  # type: ignore[attr-defined]
        self.hosts: set[Host] = set()
        self.set_task_factory(_make_task)  # type: ignore[arg-type]  # for this class alone

    def close(self) -> None:
        super().close()
        for host in tuple(self.hosts):
            host.end()
            self.apart.run_soon(host.wake)

    def _check_thread(self) -> None:
        """Done in debug mode. Each host's greenlet has a thread identity of its own, but may call the loop."""


def _make_task(loop: SharedLoop, body: Any, **options: Any) -> asyncio.Task[Any]:
    """The loop's task factory. Tasks that a hosted one starts have the same host."""
    parent = asyncio.current_task(loop)
    host = None if parent is None else getattr(parent.get_coro(), "host", None)
    if isinstance(host, Host) and not host.over:
        body = Hosted(body, host)
    return asyncio.Task(body, loop=loop, **options)


class Host:
    """Makes steps in the greenlet that has made it, one at a time, as long as that is in ``serve``."""

    def __init__(self, loop: SharedLoop) -> None:
        self.over = False  # ``serve`` is to return; from then on the loop makes the steps itself
        self.loop = loop
        self.apart = loop.apart
        self.take_turns = loop.take_turns
        self.greenlet = getcurrent()
        self.busy = True  # it does not wait for a step
        self._line: deque[Any] = deque()  # those that came while it was busy
        loop.hosts.add(self)

    def start(self, body: Coroutine[Any, Any, Any], context: Context) -> asyncio.Task[Any]:
        """Have the loop run ``body`` with the contextvars of ``context``."""
        task = asyncio.Task(Hosted(body, self), loop=self.loop, context=context)
        self.loop.call_soon_threadsafe(int)  # it may wait, and not know of the task
        return task

    def end(self) -> None:
        """Have ``serve`` return, soon."""
        self.over = True

    def wake(self) -> None:
        """In the hub: have ``serve`` look whether it is over."""
        if not self.busy:
            self.greenlet.switch()

    def line_up(self, hosted: Hosted) -> None:
        """In the loop's greenlet: have a step made when there is time for it."""
        hosted.inside = Inside.now()
        self._line.append(hosted)

    def serve(self) -> None:
        """Make steps until ``over``. Raises what is thrown into the greenlet while it waits for one."""
        apart, greenlet, line = self.apart, self.greenlet, self._line
        own_context = greenlet.gr_context
        lender = None  # of the last step, if it still waits
        try:
            while not self.over:
                if lender is None and line:
                    hosted = line.popleft()
                    greenlet.gr_context = hosted.context
                    hosted.inside.give()
                    apart.watch()
                else:
                    giver, lender = lender or apart.hub, None
                    self.busy = False
                    try:
                        hosted = giver.switch()  # whoever gave the last step goes on first
                    finally:
                        self.busy = True
                    if type(hosted) is not Hosted:
                        continue  # a late switch, meant for something that the greenlet waited for earlier
                hosted.make()
                lender, apart.lender = apart.lender, None
                if lender is None:  # it took longer, and the loop went on
                    Inside.take()
                    hosted.tell()
        finally:
            greenlet.gr_context = own_context
            if lender is not None:
                self._hand_back(lender)

    def leave(self) -> None:
        """Never serve again: the loop makes the steps that are left."""
        self.over = True
        self.loop.hosts.discard(self)
        while self._line:
            self._line.popleft().tell()

    def _hand_back(self, lender: Any) -> None:
        self.apart.lender = lender
        inside = Inside.take()
        assert inside is not None
        self.apart.let_lender_go_on(inside)
