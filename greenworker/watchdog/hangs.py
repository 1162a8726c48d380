"""Finds out that the loop hangs: something waits where green threads cannot help, and will perhaps do so for ever.

No task of the worker can end then, and nobody replaces a process that looks alive. So the task is named again and
again; what it has started is stopped for good after the task's own ``time_limit``; and if the loop still stands after
``[guardian] hang_after``, the process ends, to be replaced. While something computes, here or in a child process, all
this waits, for that will end some time.

The rule this file keeps is that of blocks.py, whose native thread calls it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import FrameType

from greenworker.errors import EXIT_PUT_BACK
from greenworker.green.base import Library
from greenworker.green.stacks import describe, describe_task, log_without_locks, remedy, stack_of, text_of
from greenworker.watchdog.preemption import SIGNAL, Occupant, TaskRun, body_on

logger = logging.getLogger(__name__)

LOOK_INTERVAL = 1.0  # seconds
NAME_AFTER = (
    10.0  # seconds; blocks.py has named the task before. From then on at intervals that grow up to NAME_INTERVAL
)
NAME_INTERVAL = 60.0  # seconds
COMPUTING = 0.1  # share of the CPU; the threads that watch need a hundredth
LAST_WORDS_TIMEOUT = 10.0  # seconds for ``blame``
TICKS = os.sysconf("SC_CLK_TCK")


class HangWatch:
    """Written and read by the native thread alone."""

    def __init__(self, library: Library, limit: float, occupant: Occupant, blame: Callable[[str], None]) -> None:
        """``limit``: seconds that the loop may hang. ``occupant``: what the handler of SIGNAL finds out.

        ``blame`` records that this process ends because of the task with that id. It is called in a native thread of
        its own, which may wait, and take locks that nobody else has.
        """
        self._limit = limit
        self._occupant = occupant
        self._blame = blame
        self._poll = library.original("select", "poll")
        self._sleep = library.original("time", "sleep")
        self._start_thread = library.original("_thread", "start_new_thread")
        self._due = 0.0  # see ``look``; this and the next are monotonic
        self._looked_at = self._look_at = self._began = self._idle_since = self._name_at = 0.0
        self._used = 0.0  # CPU seconds until the last look

    def look(self, thread: int, now: float, due: float) -> None:
        """Called again and again while ``thread``, the loop's, keeps the loop from turning.

        ``due`` is when it should have turned. A loop that has much to do is always late, but it turns.
        """
        gap, self._looked_at = now - self._looked_at, now
        if due != self._due or gap > LOOK_INTERVAL:  # a new hang; or the process was stopped, and may go on
            self._due = due
            self._began = self._idle_since = now
            self._look_at, self._name_at = now + LOOK_INTERVAL, now + NAME_AFTER
            self._used = _cpu_seconds()
            self._occupant.forget()
            return
        if now < self._look_at:
            return
        self._look_at = now + LOOK_INTERVAL
        used, self._used = self._used, _cpu_seconds()
        if self._used - used > COMPUTING * LOOK_INTERVAL:
            self._idle_since = now
        stack = stack_of(thread)
        found = body_on(stack)
        if found is not None:
            self._occupant.run = TaskRun.of(found[0])
            stack = stack[: found[1]]
        else:
            self._ask(thread, now)
        if now - self._idle_since >= self._limit:
            self._end(stack, now - self._began)
        elif now >= self._name_at:
            self._name_at = now + min(now - self._began, NAME_INTERVAL)
            self._name(stack, now - self._began)

    def _ask(self, thread: int, now: float) -> None:
        """Have the handler of SIGNAL find out which task has started the greenlet that runs."""
        run = self._occupant.run
        limit = None if run is None else run.time_limit
        if limit is not None and now - self._idle_since > limit and self._occupant.unwanted != run:
            self._occupant.unwanted = run
            self._log(
                logging.ERROR, "%s keeps everything else from running for longer than its time_limit, and is stopped"
            )
        signal.pthread_kill(thread, SIGNAL)

    def _name(self, stack: Sequence[FrameType], seconds: float) -> None:
        place = next(map(describe, stack), "its end")
        text = (
            "%s has kept everything else from running for {:.0f} s, at {}{}. Set a time_limit, which ends such a task. "
            "When nothing was computed for {:g} s, the process ends"
        )
        self._log(logging.WARNING, text.format(seconds, place, remedy(place), self._limit))

    def _end(self, stack: Sequence[FrameType], seconds: float) -> None:
        run = self._occupant.run
        text = (
            "Nothing has run for {:.0f} s because of %s, which waits where green threads cannot help. Ending the "
            "process with exit code {}, to be replaced; its messages go back to their queues. Set a time_limit for "
            "that task, or run it in a worker with the pool 'threads'. It is at:\n{}"
        )
        try:
            self._log(logging.CRITICAL, text.format(seconds, EXIT_PUT_BACK, text_of(stack).replace("%", "%%")))
            if run is not None:
                self._say_last_words(run.id)
        finally:
            os._exit(EXIT_PUT_BACK)

    def _say_last_words(self, task_id: str) -> None:
        done: list[bool] = []

        def blame() -> None:
            try:
                self._blame(task_id)
            finally:
                done.append(True)

        self._start_thread(blame, ())
        deadline = time.monotonic() + LAST_WORDS_TIMEOUT
        while not done and time.monotonic() < deadline:
            self._sleep(0.01)

    def _log(self, level: int, text: str) -> None:
        """``text`` with the task in the place of its %s."""
        run = self._occupant.run
        who = describe_task("", "") if run is None else describe_task(run.name, run.id)
        extra = None if run is None else {"task_name": run.name, "task_id": run.id}
        log_without_locks(self._poll, logger, level, text, who, extra=extra)


def _cpu_seconds() -> float:
    """What this process and its children have used, without the calling thread."""
    return time.process_time() - time.thread_time() + _used_by_children(os.getpid())


def _used_by_children(pid: int) -> float:
    ticks = 0.0
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError, IndexError):  # it has just ended
            for child in children.read_text().split():
                fields = Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()
                ticks += int(fields[11]) + int(fields[12])  # utime and stime
                ticks += _used_by_children(int(child)) * TICKS
    return ticks / TICKS
