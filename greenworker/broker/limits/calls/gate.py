"""Makes the calls of one process wait for their turn, and tells the arbiter when they end.

Rules:

* Any thread may call it, and so may a finalizer. It takes no lock, and each step is one operation in C.
* A time limit may raise between any two steps. Whatever a run then leaves open is closed after that run's end.
* The calls of a thread that has outlived its run are limited too. Such a call ends by itself, or if it is left unread.
* No call goes ahead without a grant. Once the arbiter is gone, calls fail.
"""

from __future__ import annotations

import itertools
import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any

from greenworker.base.current import CurrentRun, current_run
from greenworker.broker.limits.calls.own import IS_OWN_CALL, own_calls
from greenworker.broker.limits.calls.rules import HostRules
from greenworker.broker.limits.calls.unread import (
    ABANDONED_AFTER,
    GATHERING_POLL_INTERVAL,
    NO_RUN,
    POLL_INTERVAL,
    RUN_ENDED,
    OpenResponses,
    Reading,
)

logger = logging.getLogger(__name__)

# The messages to the arbiter. Each is a tuple of its kind, the number of the call, and what the comment lists.
ASK = 0  # the host, the task's name, the run's id, the numbers of the enclosing calls, and a HostCall's two flags
UNREAD = 1  # its response is open, and the task is not reading it
END = 2  # it has ended, or has given up waiting
UNLIMITED = 3  # it has 0 for the number, and the name of a client whose calls cannot be limited
RETRY_AFTER = 4  # the seconds for which its host has asked not to be called
type Send = Callable[[tuple[Any, ...]], object]

MAX_ENCLOSING = 8
STARTED_BY = "greenworker_run"  # an attribute of a native thread, like the next
STARTED_WITHIN = "greenworker_enclosing_calls"

# The calls that this thread or coroutine has begun, or that were open when it was started
_ENCLOSING: ContextVar[tuple[int, ...]] = ContextVar("greenworker_enclosing_calls", default=())


class Turn:
    """A call that may go ahead. It counts until ``end``."""

    def __init__(self, gate: CallGate, number: int) -> None:
        self.number = number
        self._gate = gate

    @property
    def has_ended(self) -> bool:
        return not self._gate.is_open(self.number)

    def note_answer(self, reading: Reading) -> None:
        """Say that its response has arrived, and that the task has yet to read it."""
        self._gate.note_answer(self.number, reading)

    def note_retry_after(self, seconds: float) -> None:
        """Say that the host has refused it, and asks for a pause."""
        self._gate.note_retry_after(self.number, seconds)

    def end(self) -> None:
        """Idempotent."""
        self._gate.end(self.number)

    __del__ = end


class CallGate:
    """``in_hub`` calls a function where it may use the locks of ``threading``, from any thread."""

    def __init__(self, rules: HostRules, send: Send, in_hub: Callable[[Callable[[], Any]], Any]) -> None:
        self._rules = rules
        self._send = send
        self._in_hub = in_hub
        self._pid = os.getpid()  # a process that a task forks has no way to the arbiter
        self._next_number = itertools.count().__next__
        self._runs: dict[int, int] = {}  # by the number of each call that waits or runs: the id of its run
        self._numbers: dict[int, set[int]] = {}  # the other way round
        self._wakers: dict[int, Callable[[], object]] = {}  # of those that wait
        self._answered: set[int] = set()
        self._responses = OpenResponses()
        self._follows_threads = False
        self._has_warned = False
        self._refuses_tasks = False
        self._is_closed = False
        self.spares_others = False  # whether only the calls of tasks concern it

    def is_limited(self, host: str) -> bool:
        """Return whether the caller has to wait for its turn at ``host``, which is ``name:port``."""
        if os.getpid() != self._pid or IS_OWN_CALL.get() or self._rules.find(host) is None:
            return False
        return not self.spares_others or self._run() is not None

    def wait(self, host: str, *, counts_as_running: bool = True, event: Any = None) -> Turn:
        """Wait for a turn at a host that ``is_limited``. Raise ConnectionAbortedError if the worker ends first.

        ``event`` takes the place of a new ``threading.Event``.
        """
        turn = Turn(self, self._next_number())
        message = self._prepare(turn.number, host, counts_as_running)

        def wait_in_hub() -> None:
            granted = event or threading.Event()
            self._ask(message, granted.set)
            granted.wait()

        try:
            self._in_hub(wait_in_hub)
            self._check_granted(turn.number, host)
        except BaseException:
            turn.end()
            raise
        return turn

    async def wait_async(self, host: str) -> Turn:
        """Like ``wait``, in a coroutine of asyncio or trio."""
        turn = Turn(self, self._next_number())
        granted, wake = _async_event()
        try:
            self._ask(self._prepare(turn.number, host, True), wake)
            await granted.wait()
            self._check_granted(turn.number, host)
        except BaseException:
            turn.end()
            raise
        return turn

    def _prepare(self, number: int, host: str, counts_as_running: bool) -> tuple[Any, ...]:
        run = self._run()
        run_id = _id_of(run)
        self._runs[number] = run_id
        self._numbers.setdefault(run_id, set()).add(number)
        enclosing = self._enclosing()
        _ENCLOSING.set((*enclosing, number))
        may_serve_any_run = run_id == RUN_ENDED or current_run() is None
        request = None if run is None else run.subject
        task_name = "" if request is None else request.task.name
        return ASK, number, host, task_name, run_id, enclosing, counts_as_running, may_serve_any_run

    def _enclosing(self) -> tuple[int, ...]:
        numbers = _ENCLOSING.get()
        if not numbers and self._follows_threads:
            numbers = getattr(threading.current_thread(), STARTED_WITHIN, ())
        return tuple(filter(self.is_open, numbers))[-MAX_ENCLOSING:]

    def _ask(self, message: tuple[Any, ...], wake: Callable[[], object]) -> None:
        self._wakers[message[1]] = wake
        if self._is_refused(message[1]):
            wake()
        else:
            self._send(message)

    def _is_refused(self, number: int) -> bool:
        return self._is_closed or (self._refuses_tasks and self._runs.get(number) != NO_RUN)

    def _check_granted(self, number: int, host: str) -> None:
        if self._is_refused(number):
            raise ConnectionAbortedError(
                f"The call to {host} was not made, because the worker has stopped before its turn under [host]. "
                "Let the task wait for its threads, so that a warm shutdown waits for their calls"
            )

    def on_granted(self, number: int) -> None:
        """End the wait of a call."""
        if (wake := self._wakers.pop(number, None)) is not None:
            with suppress(RuntimeError):  # its event loop has been closed
                wake()

    def is_open(self, number: int) -> bool:
        """Return whether a call is waiting or running."""
        return number in self._runs

    def note_answer(self, number: int, reading: Reading) -> None:
        """See Turn."""
        if self.is_open(number):
            self._answered.add(number)
            self._responses.add(number, self._runs.get(number, RUN_ENDED), reading, time.monotonic())

    def note_retry_after(self, number: int, seconds: float) -> None:
        """See Turn."""
        if self.is_open(number) and not self._is_closed:
            self._send((RETRY_AFTER, number, seconds))

    def report_unlimited(self, client: str) -> None:
        """Have the worker warn once that the calls of a client escape the limits."""
        if os.getpid() == self._pid:
            self._send((UNLIMITED, 0, client))

    @property
    def poll_interval(self) -> float:
        """The seconds until the next ``report_unread``."""
        return GATHERING_POLL_INTERVAL if self._responses.gathering_runs else POLL_INTERVAL

    def report_unread(self) -> None:
        """Call this regularly, from one thread."""
        now = time.monotonic()
        for number in self._responses.take_unread(now):
            if self._runs.get(number, RUN_ENDED) != RUN_ENDED:
                self._send((UNREAD, number))
            else:
                self.end(number)
        for number in self._responses.abandoned(now):
            self.end(number)
            if not self._has_warned:
                self._has_warned = True
                warn_from_thread(
                    "A response has been open for %g s without a read, so it stops counting for max_running of its "
                    "section [host]. If its task waits for a lock or a connection meanwhile, read or close it first",
                    ABANDONED_AFTER,
                )

    def end(self, number: int) -> None:
        """See Turn."""
        run_id = self._runs.get(number)
        if run_id is None or os.getpid() != self._pid:
            return
        if not self._is_closed:
            self._send((END, number))
        self._runs.pop(number, None)
        self._wakers.pop(number, None)
        self._answered.discard(number)
        self._responses.discard(number)
        numbers = self._numbers.get(run_id, set())
        numbers.discard(number)
        if not numbers:
            self._numbers.pop(run_id, None)

    def end_run(self, run: object) -> None:
        """End the calls that a run has left open. Its threads keep their places in line, and their active calls."""
        for number in tuple(self._numbers.pop(id(run), ())):
            if number in self._answered and not self._responses.is_being_read(number):
                self.end(number)
            elif self.is_open(number):
                self._runs[number] = RUN_ENDED
                if number not in self._wakers and number not in self._answered:  # perhaps no thread awaits it
                    self._responses.add(number, RUN_ENDED, Reading(is_in_read=True), time.monotonic())

    def refuse_tasks(self) -> None:
        """Fail the calls of tasks and of their threads that wait, now or later."""
        self._refuses_tasks = True
        for number in filter(self._is_refused, tuple(self._wakers)):
            self.on_granted(number)

    def close(self) -> None:
        """Fail all calls that wait, now or later, because the arbiter is gone."""
        self._is_closed = True
        self.refuse_tasks()

    def follow_threads(self) -> None:
        """Note which run starts each native thread. Unlike green ones, they do not inherit their starter's context."""
        self._follows_threads = True
        start = threading.Thread.start

        @wraps(start)
        def start_for_run(thread: threading.Thread) -> None:
            setattr(thread, STARTED_BY, self._run())
            setattr(thread, STARTED_WITHIN, self._enclosing())
            start(thread)

        threading.Thread.start = start_for_run  # type: ignore[method-assign, assignment]

    def _run(self) -> CurrentRun | None:
        run = current_run()
        return getattr(threading.current_thread(), STARTED_BY, None) if run is None and self._follows_threads else run


def warn_from_thread(text: str, *args: object) -> None:
    """Log a warning without waiting for the log's handlers, one of which may be waiting for its turn at a host."""
    threading.Thread(target=own_calls(logger.warning), args=(text, *args), daemon=True).start()


def _id_of(run: CurrentRun | None) -> int:
    if run is None:
        return NO_RUN
    return RUN_ENDED if run.ended else id(run)


def _async_event() -> tuple[Any, Callable[[], object]]:
    """Return an event for the running coroutine, and a function that sets it from any thread."""
    import asyncio  # imported lazily: most workers have no coroutines

    try:
        call_soon = asyncio.get_running_loop().call_soon_threadsafe
        event: Any = asyncio.Event()
    except RuntimeError:  # httpx also runs under trio
        trio = sys.modules["trio"]
        call_soon = trio.lowlevel.current_trio_token().run_sync_soon
        event = trio.Event()
    return event, partial(call_soon, event.set)
