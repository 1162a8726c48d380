"""The guardian: a native thread that receives every signal first, and kills the process if it does not exit in time.

Why a native thread: in a green process the signal listener, the shutdown and all timers run in green threads. A
CPU-bound task that never yields, or one that blocks in C, keeps them all from running. Native threads still run,
because the interpreter switches threads every 5 ms and whenever C code releases the GIL.

Alternatives that do not work: ``signal.alarm`` needs the main thread for its handler, and without a handler its exit
status is meaningless. ``faulthandler.dump_traceback_later(exit=True)`` exits with 1, and users may need it for
debugging. No thread of this process can stop C code that never releases the GIL (a runaway regular expression); that is
left to systemd's TimeoutStopSec.

Rule: nothing here takes a lock that a green thread may hold (including logging's) or waits in a patched function. It
could wait forever for a green thread that cannot run.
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
from greenworker.execution.watchdog.preemption import find_request
from greenworker.green.base import Backend
from greenworker.green.stacks import (
    describe_task,
    format_stack,
    log_without_locks,
    run_with_restart_native,
    thread_stack,
)

logger = logging.getLogger(__name__)

MAX_WAIT = 60.0  # seconds; a signal or a new deadline ends the wait early
_NAMED = frozenset(signal.Signals)
ANSWER_TIMEOUT = 1.0  # seconds for the signal listener to handle a SIGUSR1
NO_SIGNAL = b"\0"  # wakes the thread for a new deadline

type TimeoutFor = Callable[[signal.Signals], float | None]


class Guardian:
    """Reads the wakeup descriptor to which the interpreter's signal handler writes signal numbers.

    ``exit_code`` is used if the guardian has to kill the process; the controller sets it once the worker's own exit
    code is known. Any thread may set the deadline, under ``_lock``, but only to an earlier time.
    """

    def __init__(self, backend: Backend, timeout_for: TimeoutFor) -> None:
        """``timeout_for`` returns the seconds within which a signal must stop the process, or None if it need not.

        It is called in the native thread.
        """
        self.exit_code = EXIT_PUT_BACK
        self._backend = backend
        self._timeout_for = timeout_for
        self._lock = backend.original("_thread", "allocate_lock")()
        self._start_thread = backend.original("_thread", "start_new_thread")
        self._thread_ident = backend.original("_thread", "get_ident")
        self._poll = backend.original("select", "poll")
        self._read = backend.original("os", "read")
        self._write = backend.original("os", "write")
        self._deadline: float | None = None
        self._usr1_at: float | None = None  # monotonic; arrival of a SIGUSR1 that the listener has not handled yet
        self._write_fd = -1

    @property
    def has_deadline(self) -> bool:
        """Whether a deadline is set, which means that the process has been asked to exit."""
        return self._deadline is not None

    def start(self, forward_fd: int) -> int:
        """Start listening, and return the descriptor for ``signal.set_wakeup_fd``.

        The guardian forwards signal numbers to the descriptor ``forward_fd``, and closes it when it stops.
        """
        read_fd, self._write_fd = os.pipe()
        os.set_blocking(self._write_fd, False)
        os.set_blocking(forward_fd, False)
        self._start_thread(self._serve, (read_fd, forward_fd, self._thread_ident()))
        return self._write_fd

    def exit_within(self, seconds: float) -> None:
        """Kill the process unless it exits within ``seconds``. Safe to call from any thread, at any time."""
        self._bring_forward(time.monotonic() + seconds)
        if self._write_fd >= 0:
            self._write(self._write_fd, NO_SIGNAL)

    def listener_ran(self) -> None:
        """Record that the signal listener has been able to run."""
        self._usr1_at = None

    def inject(self, signum: int) -> None:
        """Act as if the signal had just arrived. Takes no lock, so signal handlers may call it."""
        if self._write_fd >= 0:
            with contextlib.suppress(BlockingIOError):  # the pipe is full of other signals, which will do
                self._write(self._write_fd, bytes([signum]))

    def stop(self) -> None:
        """Stop the thread, unless a deadline is set: then it runs until the process exits. Idempotent."""
        if self._write_fd >= 0 and not self.has_deadline:
            write_fd, self._write_fd = self._write_fd, -1
            os.close(write_fd)

    def _bring_forward(self, deadline: float) -> None:
        with self._lock:
            self._deadline = deadline if self._deadline is None else min(deadline, self._deadline)

    # --- in the native thread -----------------------------------------------------------------------------------

    def _serve(self, read_fd: int, forward_fd: int, main_thread: int) -> None:
        run_with_restart_native(self._backend, "guardian", lambda: self._listen(read_fd, forward_fd, main_thread))
        os.close(read_fd)
        os.close(forward_fd)

    def _listen(self, read_fd: int, forward_fd: int, main_thread: int) -> None:
        poll = self._poll()
        poll.register(read_fd)
        while True:
            remaining = MAX_WAIT if self._deadline is None else self._deadline - time.monotonic()
            if remaining <= 0:
                end_process(self.exit_code, main_thread, self._poll)
            if self._usr1_at is not None:
                remaining = min(remaining, self._check_usr1(self._usr1_at, main_thread))
            if not poll.poll(min(remaining, MAX_WAIT) * 1e3 + 1):
                continue
            numbers = self._read(read_fd, 64)
            if not numbers:
                return  # stopped
            self._forward(numbers.replace(NO_SIGNAL, b""), forward_fd)

    def _check_usr1(self, usr1_at: float, main_thread: int) -> float:
        """Log the main thread's stack if it keeps the signal listener from answering a SIGUSR1.

        Return the seconds until the next check.
        """
        remaining = usr1_at + ANSWER_TIMEOUT - time.monotonic()
        if remaining > 0:
            return remaining
        self._usr1_at = None
        stack = thread_stack(main_thread)
        found = find_request(stack)
        who = describe_task("", "") if found is None else describe_task(found[0].name, found[0].id)
        log_without_locks(
            self._poll,
            logger,
            logging.WARNING,
            "Event loop blocked by %s. The main thread is at:\n%s",
            who,
            format_stack(stack),
        )
        return MAX_WAIT

    def _forward(self, numbers: bytes, forward_fd: int) -> None:
        for number in numbers:
            if number not in _NAMED:
                continue  # a real-time signal that the app uses
            if number == signal.SIGUSR1:
                self._usr1_at = time.monotonic()
            seconds = self._timeout_for(signal.Signals(number))
            if seconds is not None:
                self._bring_forward(time.monotonic() + seconds)
        try:
            self._write(forward_fd, numbers)
        except OSError:
            pass  # the reader is too slow or gone; the deadline still applies


def end_process(exit_code: int, main_thread: int, poll: Callable[[], Any]) -> NoReturn:
    """Log the main thread's stack and exit immediately. The broker redelivers unacked messages.

    ``poll`` is as in ``log_without_locks``.
    """
    try:
        log_without_locks(
            poll,
            logger,
            logging.CRITICAL,
            "The worker did not exit in time: terminating the process. The main thread is at:\n%s",
            format_stack(thread_stack(main_thread)) or "  native code, such as a library's exit handler",
        )
    finally:
        os._exit(exit_code)
