"""The guardian: a native thread that receives every signal first, and ends the process if it does not end in time.

Why a native thread: in a green process the signal listener, the shutdown and every timer run in green threads. A task
that computes without ever yielding, or that blocks in C, keeps all of them from running. Native threads still get their
turn, because the interpreter switches between threads every 5 ms, and whenever C code releases the GIL.

Alternatives that do not work: ``signal.alarm`` needs the main thread for its handler, and without a handler its exit
status says nothing; ``faulthandler.dump_traceback_later(exit=True)`` exits with 1, and people may need it for
debugging. C code that never releases the GIL (a regular expression gone wild) cannot be ended by any thread of this
process; for that there is systemd's TimeoutStopSec.

The rule this file keeps: nothing here takes a lock that a green thread may hold (logging's locks included) or waits in
a patched function, for it could wait for ever for a green thread that cannot run.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import time
from collections.abc import Callable
from typing import Any, NoReturn

from greenworker.errors import EXIT_PUT_BACK
from greenworker.green.base import Library
from greenworker.green.stacks import describe_task, keep_running_natively, log_without_locks, stack_of, text_of
from greenworker.watchdog.preemption import body_on

logger = logging.getLogger(__name__)

LOOK_INTERVAL = 60.0  # seconds in one wait; a signal or a new deadline ends it at once
_NAMED = frozenset(signal.Signals)
ANSWER_TIMEOUT = 1.0  # seconds for the signal listener to hear a SIGUSR1
NO_SIGNAL = b"\0"  # wakes the thread for a new deadline

Patience = Callable[[signal.Signals], float | None]


class Guardian:
    """Reads the descriptor to which the interpreter's signal handler writes the numbers of signals.

    ``exit_code`` is what the process exits with if the guardian has to end it; the controller sets it once the worker's
    own exit code is known. Any thread may set the deadline, under ``_lock``; it can only become earlier.
    """

    def __init__(self, library: Library, patience: Patience) -> None:
        """``patience`` returns how many seconds the process may live on after a signal; None if it does not end by it.

        It is called in the native thread.
        """
        self.exit_code = EXIT_PUT_BACK
        self._library = library
        self._patience = patience
        self._lock = library.original("_thread", "allocate_lock")()
        self._start_thread = library.original("_thread", "start_new_thread")
        self._thread_ident = library.original("_thread", "get_ident")
        self._poll = library.original("select", "poll")
        self._read = library.original("os", "read")
        self._write = library.original("os", "write")
        self._deadline: float | None = None
        self._asked_at: float | None = None  # monotonic; when a SIGUSR1 came that the signal listener has not heard yet
        self._writing = -1

    @property
    def counting(self) -> bool:
        """Whether there is a deadline, that is, whether the process has been told to end."""
        return self._deadline is not None

    def start(self, pass_on: int) -> int:
        """Begin to listen; returns the descriptor for ``signal.set_wakeup_fd``.

        The guardian writes the numbers of signals on to the descriptor ``pass_on``, and closes it at its end.
        """
        reading, self._writing = os.pipe()
        os.set_blocking(self._writing, False)
        os.set_blocking(pass_on, False)
        self._start_thread(self._serve, (reading, pass_on, self._thread_ident()))
        return self._writing

    def end_within(self, seconds: float) -> None:
        """End the process after so many seconds if it has not ended by itself. Any thread may call it, at any time."""
        self._bring_forward(time.monotonic() + seconds)
        if self._writing >= 0:
            self._write(self._writing, NO_SIGNAL)

    def heard(self) -> None:
        """The signal listener gets its turn."""
        self._asked_at = None

    def pass_on(self, signum: int) -> None:
        """Do as if the signal had just come. Takes no lock, so signal handlers may call it."""
        if self._writing >= 0:
            with contextlib.suppress(BlockingIOError):  # full of other signals, which do as well
                self._write(self._writing, bytes([signum]))

    def stop(self) -> None:
        """End the thread, unless there is a deadline: then it stays until the process has ended. Harmless twice."""
        if self._writing >= 0 and not self.counting:
            writing, self._writing = self._writing, -1
            os.close(writing)

    def _bring_forward(self, deadline: float) -> None:
        with self._lock:
            self._deadline = deadline if self._deadline is None else min(deadline, self._deadline)

    # --- in the native thread -----------------------------------------------------------------------------------

    def _serve(self, reading: int, pass_on: int, main_thread: int) -> None:
        keep_running_natively(self._library, "guardian", lambda: self._listen(reading, pass_on, main_thread))
        os.close(reading)
        os.close(pass_on)

    def _listen(self, reading: int, pass_on: int, main_thread: int) -> None:
        poll = self._poll()
        poll.register(reading)
        while True:
            left = LOOK_INTERVAL if self._deadline is None else self._deadline - time.monotonic()
            if left <= 0:
                end_process(self.exit_code, main_thread, self._poll)
            if self._asked_at is not None:
                left = min(left, self._answer(self._asked_at, main_thread))
            if not poll.poll(min(left, LOOK_INTERVAL) * 1e3 + 1):
                continue
            numbers = self._read(reading, 64)
            if not numbers:
                return  # stopped
            self._hear(numbers.replace(NO_SIGNAL, b""), pass_on)

    def _answer(self, asked_at: float, main_thread: int) -> float:
        """Log what the main thread does, if it keeps the others from telling where tasks are.

        Returns in how many seconds to look again.
        """
        left = asked_at + ANSWER_TIMEOUT - time.monotonic()
        if left > 0:
            return left
        self._asked_at = None
        stack = stack_of(main_thread)
        found = body_on(stack)
        who = describe_task("", "") if found is None else describe_task(found[0].name, found[0].id)
        log_without_locks(
            *(self._poll, logger, logging.WARNING, "Nothing else can run because of %s. The main thread is at:\n%s"),
            *(who, text_of(stack)),
        )
        return LOOK_INTERVAL

    def _hear(self, numbers: bytes, pass_on: int) -> None:
        for number in numbers:
            if number not in _NAMED:
                continue  # a real-time signal of the app's
            if number == signal.SIGUSR1:
                self._asked_at = time.monotonic()
            seconds = self._patience(signal.Signals(number))
            if seconds is not None:
                self._bring_forward(time.monotonic() + seconds)
        try:
            self._write(pass_on, numbers)
        except OSError:
            pass  # the reader is too slow or has gone; the deadline holds all the same


def end_process(exit_code: int, main_thread: int, poll: Callable[[], Any]) -> NoReturn:
    """Log where the main thread is, and exit at once. The broker delivers again what is not acked.

    ``poll`` as for ``log_without_locks``.
    """
    try:
        log_without_locks(
            poll,
            logger,
            logging.CRITICAL,
            "The worker does not end by itself: ending the process. The main thread is at:\n%s",
            text_of(stack_of(main_thread)),
        )
    finally:
        os._exit(exit_code)
