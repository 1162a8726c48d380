"""The shutdown sequence: close, drain, requeue, stop. Only the wait for running tasks may be unlimited.

Consuming stops first, so that other workers get the prefetched messages immediately. The connection stays open until
the last settlement is written, and only then does the loop exit. If even that hangs, the guardian kills the process.
A Celery project's shutdown handlers and threads have the same time as its tasks, as they do in Celery.

Timeouts are measured from the signal, which a native thread receives. A CPU-bound task may prevent the shutdown thread
from running at all; the watchdog thread interrupts such a task when its time is up (``expire``).
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable

from greenworker.broker.source import Source
from greenworker.consumer.consumer import Consumer
from greenworker.execution.ledger import Ledger
from greenworker.execution.outcome import Requeued
from greenworker.execution.request import Request, Stage
from greenworker.execution.running import RunningTasks
from greenworker.settings.shutdown import UNATTENDED_TIMEOUT
from greenworker.worker.process.signals import ShutdownMode

logger = logging.getLogger(__name__)

# All in seconds
INTERRUPT_TIMEOUT = 0.3  # for interrupted tasks to clean up; the process should exit within 1 s of its timeout
SETTLE_TIMEOUT = 3.0  # for the settlements of abandoned tasks to be written
HANG_TIMEOUT = 25.0  # for everything after ``shutdown_timeout``; then the guardian kills the process
IDLE_TIMEOUT = 60.0  # replaces an unlimited wait once no task runs: for the broker to take acks, and for steps to stop
POLL_INTERVAL = 0.25  # how often a warm shutdown checks whether a cold one was requested


class Shutdown:
    """Shuts a worker down, once.

    ``requeued`` counts the tasks that could not finish. The exit code depends on it.
    """

    def __init__(
        self,
        consumer: Consumer,
        running: RunningTasks,
        ledger: Ledger,
        *,
        timeout: float,
        exit_within: Callable[[float], None],
        close_steps: Callable[[], None],
        cold_delay: float = 0.0,
        waits_for_project: bool = False,
        on_request: Callable[[], None] = lambda: None,
    ) -> None:
        """``exit_within`` sets the guardian's deadline. ``close_steps`` closes the worker's blueprint.

        A cold shutdown gives running tasks ``cold_delay`` seconds. ``on_request`` is called from any thread, and must
        take no lock. With ``waits_for_project``, what follows the last task gets no deadline of its own.
        """
        self.requeued = 0
        self._acked: list[Request] = []  # of ``requeued``: those that were running, and will not be redelivered
        self._unacked: list[Request] = []  # of ``requeued``: the others that were running
        self._unreturned = 0  # of ``_unacked``: those that are not settled, or whose connection was lost
        self._source: Source | None = None  # the last one
        self._unstored = 0  # of ``requeued``: those that were acked early and have finished, but are not settled
        self._consumer = consumer
        self._running = running
        self._ledger = ledger
        self._timeout = timeout
        self._is_timeout_set = not math.isinf(timeout)
        self._waits_for_project = waits_for_project
        self._exit_within = exit_within
        self._close_steps = close_steps
        self._on_request = on_request
        self._lock = threading.Lock()
        self._begun = False
        self._cold_delay = cold_delay
        # When each mode was first requested (monotonic). Also written by the guardian's thread.
        self._requested_at: dict[ShutdownMode, float] = {}

    @property
    def begun(self) -> bool:
        """Whether a shutdown was requested, even if a CPU-bound task is preventing it from starting."""
        return bool(self._requested_at)

    @property
    def is_patient(self) -> bool:
        """Whether the project's shutdown handlers and threads may take the rest of the timeout."""
        is_cut_short = self.requeued > 0 or ShutdownMode.COLD in self._requested_at
        return self._waits_for_project and not is_cut_short

    def limit(self, timeout: float) -> None:
        """Replace the timeout if it is unlimited. If the shutdown has begun, the new one counts from now."""
        if not math.isinf(self._timeout):
            return
        now = time.monotonic()
        waited = now - self._requested_at.get(ShutdownMode.WARM, now)
        self._timeout = waited + timeout
        if self.begun:
            self._exit_within(timeout + HANG_TIMEOUT)

    def summary(self) -> str:
        """Say what has become of the tasks that could not finish."""
        done = sum(request.has_succeeded or request.has_successor for request in self._acked)
        lost = len(self._acked) - done
        finished = self._unstored + done
        is_cut_off = self._source is not None and not self._source.has_closed_cleanly
        returned = 0 if is_cut_off else len(self._unacked) - self._unreturned
        text = f"{returned} running task(s) requeued"
        if (unsettled := self.requeued - returned - lost - finished) > 0:
            text += f", and {unsettled} left unsettled, which the broker will redeliver"
        if lost:
            text += f", and {lost} lost because they were acked early"
        if finished:
            text += f", and {finished} finished, but their results may not have been stored or passed on"
        return text

    def start_deadline(self, mode: ShutdownMode) -> float:
        """Start the timeouts for ``mode``, and return the seconds that the process has left. Takes no lock."""
        self._requested_at.setdefault(mode, time.monotonic())
        self._running.drain()  # the consumer needs several loop iterations to close, and each could start a task
        self._on_request()
        return HANG_TIMEOUT + (self._timeout if mode is ShutdownMode.WARM else self._cold_delay)

    def expire(self, request: Request | None) -> bool:
        """Return True if time is up for ``request``, which is blocking the loop, or for all tasks if it is None.

        If so, mark the request for the signal handler to interrupt. Called by the watchdog, so it takes no lock.
        """
        if time.monotonic() < self._deadline():
            return False
        if request is not None and not isinstance(request.stopping, Requeued):
            request.stopping = Requeued()
            self.requeued += 1
            self._note_interrupted(request)
        return True

    def _note_interrupted(self, request: Request) -> None:
        if request.delivery.settled is None:
            self._unacked.append(request)
        else:
            self._acked.append(request)

    def _deadline(self) -> float:
        """Return when to interrupt the running tasks."""
        warm = self._requested_at.get(ShutdownMode.WARM, math.inf) + self._timeout
        return min(warm, self._requested_at.get(ShutdownMode.COLD, math.inf) + self._cold_delay)

    @property
    def _is_cold(self) -> bool:
        """Whether a cold shutdown was requested and its delay has passed."""
        return time.monotonic() >= self._requested_at.get(ShutdownMode.COLD, math.inf) + self._cold_delay

    def _count_acked(self) -> int:
        """Return the number of early-acked tasks that have finished, and whose result is not stored yet."""
        return sum(request.delivery.settled is not None for request in self._ledger.at(Stage.FINISHED))

    def request(self, mode: ShutdownMode) -> None:
        """Start shutting down, without waiting.

        Warm: stop consuming, wait for running tasks, and requeue those that exceed the timeout. Cold: requeue running
        tasks immediately, even if a warm shutdown is in progress.
        """
        self._exit_within(self.start_deadline(mode))
        if mode is ShutdownMode.COLD:
            wait = f" that do not finish within {self._cold_delay:g} s" if self._cold_delay else ""
            self._begin(f"Cold shutdown: requeuing running tasks{wait}")
        else:
            unsettled = self._ledger.at(Stage.RUNNING, Stage.FINISHED)  # FINISHED: storing the result
            running = len(unsettled) + len(self._ledger.batches)
            wait = (
                f", waiting {_describe_wait(self._timeout)} for running tasks ({running}). Press Ctrl-C again to "
                "interrupt them"
            )
            self._begin(f"Warm shutdown: accepting no new tasks{wait if running else ''}")

    def _begin(self, message: str) -> None:
        with self._lock:
            if self._begun:
                return
            self._begun = True
        logger.warning("%s", message)
        threading.Thread(target=self._run, name="shutdown", daemon=True).start()

    def _run(self) -> None:
        self._consumer.close()  # not left to its step, which may not have started yet
        try:
            self._close_steps()
            if not self._drain():
                self._requeue()
            self._wait_for_loop()
        finally:
            deliveries = [each.delivery for each in self._unacked]
            self._unreturned = sum(each.settled is None or each.channel.closed for each in deliveries)
            self._source = self._consumer.source
            if not self.is_patient:
                self._exit_within(IDLE_TIMEOUT + HANG_TIMEOUT)
            self._consumer.stop()

    def _drain(self) -> bool:
        """Wait for running tasks. Return False if any remain at the deadline, or if a cold shutdown is requested.

        Also wait for the consumer loop to close: see ``_wait_for_loop``.
        """
        closed = self._consumer.closed
        last_run_at = time.monotonic()
        while not self._is_cold and (remaining := self._deadline() - time.monotonic()) > 0:
            if self._ledger.at(Stage.RUNNING) or self._ledger.batches:
                last_run_at = time.monotonic()
            elif self._has_waited_for_servers(time.monotonic() - last_run_at):
                break
            interval = min(remaining, POLL_INTERVAL)
            if closed.wait(interval) and self._ledger.wait_empty(interval):
                return True
        closed.wait(INTERRUPT_TIMEOUT)  # no longer, since a task may be blocking the loop
        return self._ledger.wait_empty(0.0)

    def _has_waited_for_servers(self, seconds: float) -> bool:
        """Return whether to give up on a broker or a result store, ``seconds`` after the last task has ended."""
        if self._is_timeout_set:
            return False
        if self._count_acked():  # its result would be lost, while a late-acked task only runs again
            return seconds > UNATTENDED_TIMEOUT
        return seconds > IDLE_TIMEOUT

    def _wait_for_loop(self) -> None:
        """Give the consumer loop, and the last messages it received, some time before the connection closes.

        Such a message may have to be moved to another queue, and closing the connection halfway through would duplicate
        it. The loop may be late because a task blocked it, or because it has many messages.
        """
        closed = self._consumer.closed
        if not closed.is_set() and closed.wait(SETTLE_TIMEOUT):
            self._ledger.wait_empty(SETTLE_TIMEOUT)

    def _requeue(self) -> None:
        """Requeue the running tasks, and terminate the early-acked ones, which are then lost."""
        for request in self._ledger.at(Stage.RUNNING):
            if not isinstance(request.stopping, Requeued):  # otherwise ``expire`` has noted it
                self._note_interrupted(request)
        count = self._running.requeue()
        self.requeued += count
        logger.warning("Interrupting %d running task(s)", count)
        if self._ledger.wait_empty(INTERRUPT_TIMEOUT):
            return
        abandoned = self._running.abandon()
        if abandoned:
            logger.warning("%d task(s) did not stop; requeuing their messages anyway, unless they are acked", abandoned)
        if not self._ledger.wait_empty(SETTLE_TIMEOUT):
            left = len(self._ledger) + len(self._ledger.batches)
            finished = [each for each in self._ledger.at(Stage.FINISHED) if not isinstance(each.stopping, Requeued)]
            self._unstored = sum(each.delivery.settled is not None for each in finished)
            self.requeued = max(self.requeued + self._unstored, left)
            logger.error("%d task(s) could not be settled; the broker will redeliver those that are not acked", left)


def _describe_wait(timeout: float) -> str:
    return "as long as it takes" if math.isinf(timeout) else f"up to {timeout:g} s"
