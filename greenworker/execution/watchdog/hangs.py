"""Detects a hung event loop: a blocking call that does not yield, and may never return.

No task can finish then, and nothing restarts a process that looks alive. So the watchdog escalates. It logs the task
repeatedly. After the task's ``time_limit``, it permanently suspends a blocking greenlet that the task spawned. After
``[guardian] hang_after``, it exits the process so that it is restarted. All this is postponed while this process or a
child uses the CPU, because a computation will end eventually.

The native thread of blocking.py calls this code, so the rules of that file apply.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import FrameType

from greenworker.errors import EXIT_PUT_BACK
from greenworker.execution.watchdog.preemption import SIGNAL, Blocker, TaskRun, find_request
from greenworker.green.base import Backend
from greenworker.green.stacks import (
    blocking_hint,
    describe_task,
    format_frame,
    format_stack,
    log_without_locks,
    thread_stack,
)

logger = logging.getLogger(__name__)

CHECK_INTERVAL = 1.0  # seconds
MEASURE_DELAY = 0.25  # seconds; most blocks end sooner, and reading the CPU time of each child is slow
FIRST_LOG_DELAY = 10.0  # seconds; blocking.py has already logged the task once
MAX_LOG_INTERVAL = 60.0  # seconds; the interval between log lines grows up to this
BUSY_CPU_SHARE = 0.1  # share of a CPU that counts as computing; the watchdog threads use 0.01
BLAME_TIMEOUT = 10.0  # seconds for ``blame``
TICKS = os.sysconf("SC_CLK_TCK")


class HangWatch:
    """The state of the current hang. Only the native thread uses it."""

    def __init__(self, backend: Backend, limit: float, blocker: Blocker, blame: Callable[[str], None]) -> None:
        """``limit`` is how many seconds the loop may hang. The handler of SIGNAL fills in ``blocker``.

        ``blame`` records that this process exits because of the task with the given id. It is called in a separate
        native thread, which may block, and may take locks that no other thread holds.
        """
        self._limit = limit
        self._blocker = blocker
        self._blame = blame
        self._poll = backend.original("select", "poll")
        self._sleep = backend.original("time", "sleep")
        self._start_thread = backend.original("_thread", "start_new_thread")
        self._due = 0.0  # see ``check``; this and the following times are monotonic
        self._checked_at = self._check_at = self._started_at = self._idle_since = self._log_at = 0.0
        self._used: float | None = None  # CPU seconds used up to the last check; None early in a hang

    def check(self, thread: int, now: float, due: float) -> None:
        """Check for a hang. Called repeatedly while the loop, which runs in ``thread``, is blocked.

        ``due`` is when its next beat was due. A busy loop is always late too, but its ``due`` advances.
        """
        gap, self._checked_at = now - self._checked_at, now
        if due != self._due or gap > CHECK_INTERVAL:  # a new hang, or the process was suspended and may recover
            self._due = due
            self._started_at = self._idle_since = now
            self._check_at, self._log_at = now + CHECK_INTERVAL, now + FIRST_LOG_DELAY
            self._used = None
            self._blocker.reset()
            return
        if now < self._check_at:
            if self._used is None and now >= self._started_at + MEASURE_DELAY:
                self._used = _cpu_seconds()
            return
        self._check_at = now + CHECK_INTERVAL
        used, self._used = self._used, _cpu_seconds()
        if used is None or self._used - used > BUSY_CPU_SHARE * CHECK_INTERVAL:
            self._idle_since = now
        stack = thread_stack(thread)
        found = find_request(stack)
        if found is not None:
            self._blocker.run = TaskRun.of(found[0])
            stack = stack[: found[1]]
        else:
            self._identify_blocker(thread, now)
        if now - self._idle_since >= self._limit:
            self._exit_process(stack, now - self._started_at)
        elif now >= self._log_at:
            self._log_at = now + min(now - self._started_at, MAX_LOG_INTERVAL)
            self._log_hang(stack, now - self._started_at)

    def _identify_blocker(self, thread: int, now: float) -> None:
        """Send SIGNAL, whose handler finds out which task spawned the running greenlet."""
        run = self._blocker.run
        limit = None if run is None else run.time_limit
        if limit is not None and now - self._idle_since > limit and self._blocker.to_suspend != run:
            self._blocker.to_suspend = run
            text = "%s has blocked the event loop for longer than its time_limit, and is stopped"
            self._log(logging.ERROR, text, self._culprit())
        signal.pthread_kill(thread, SIGNAL)

    def _log_hang(self, stack: Sequence[FrameType], seconds: float) -> None:
        location = next(map(format_frame, stack), "an unknown location")
        ending = f"After {self._limit:g} s without CPU activity, the process exits"
        if math.isinf(self._limit):
            ending = "To have the process exit instead of waiting for it, set [guardian] hang_after"
        self._log(
            logging.WARNING,
            "%s has blocked the event loop for %.0f s, at %s%s. Such a task is stopped at its time_limit, if any. %s",
            self._culprit(),
            seconds,
            location,
            blocking_hint(location),
            ending,
        )

    def _exit_process(self, stack: Sequence[FrameType], seconds: float) -> None:
        run = self._blocker.run
        try:
            self._log(
                logging.CRITICAL,
                "Event loop hung for %.0f s because of %s, which is in a blocking call that does not yield. Exiting "
                "with code %d to be restarted; this worker's messages return to their queues. Set a time_limit for "
                "that task, or run it in a worker with the pool 'threads'. It is at:\n%s",
                seconds,
                self._culprit(),
                EXIT_PUT_BACK,
                format_stack(stack),
            )
            if run is not None:
                self._record_blame(run.id)
        finally:
            os._exit(EXIT_PUT_BACK)

    def _record_blame(self, task_id: str) -> None:
        done: list[bool] = []

        def blame() -> None:
            try:
                self._blame(task_id)
            finally:
                done.append(True)

        self._start_thread(blame, ())
        deadline = time.monotonic() + BLAME_TIMEOUT
        while not done and time.monotonic() < deadline:
            self._sleep(0.01)

    def _culprit(self) -> str:
        run = self._blocker.run
        return describe_task("", "") if run is None else describe_task(run.name, run.id)

    def _log(self, level: int, text: str, *args: object) -> None:
        run = self._blocker.run
        extra = None if run is None else {"task_name": run.name, "task_id": run.id}
        log_without_locks(self._poll, logger, level, text, *args, extra=extra)


def _cpu_seconds() -> float:
    """Return the CPU seconds used by this process and its children, excluding the calling thread."""
    return time.process_time() - time.thread_time() + _used_by_children(os.getpid())


def _used_by_children(pid: int) -> float:
    ticks = 0.0
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError, IndexError):  # it has just exited
            for child in children.read_text().split():
                fields = Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()
                ticks += int(fields[11]) + int(fields[12])  # utime and stime
                ticks += _used_by_children(int(child)) * TICKS
    return ticks / TICKS
