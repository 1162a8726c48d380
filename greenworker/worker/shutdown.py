"""Shutdown: close, drain, put back, stop, in this order. Each part has a time limit, so that a shutdown always ends.

Consuming stops first, so that other workers get the prefetched messages at once. The connection stays open until the
last settlement is written, and only then does the loop end. If even that hangs, the guardian ends the process.

Timeouts count from the signal, which a native thread receives. A CPU-bound task may keep the shutdown's own thread from
running until then; the watchdog thread interrupts it when its time is up (``expire``).
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable

from greenworker.consumer.consumer import Consumer
from greenworker.execution.ledger import Ledger
from greenworker.execution.outcome import PutBack
from greenworker.execution.request import Request, Stage
from greenworker.execution.running import RunningTasks
from greenworker.worker.process.signals import End

logger = logging.getLogger(__name__)

# All in seconds
INTERRUPT_TIMEOUT = 0.3  # for interrupted tasks to clean up: the process should end a second after its timeout
SETTLE_TIMEOUT = 3.0  # for the settlements of abandoned tasks to be written
HANG_TIMEOUT = 25.0  # for everything after ``shutdown_timeout``; then the guardian ends the process
TURN = 0.25  # so soon does a warm shutdown notice that a cold one was asked for


class Shutdown:
    """Ends a worker, once.

    ``put_back`` is how many tasks could not be finished; the exit code depends on it.
    """

    def __init__(
        self,
        consumer: Consumer,
        running: RunningTasks,
        ledger: Ledger,
        *,
        timeout: float,
        acked_timeout: float,
        end_within: Callable[[float], None],
        close_steps: Callable[[], None],
    ) -> None:
        """``acked_timeout``: as ``timeout``, for tasks whose messages were acked when they started, which are lost if
        they do not end. ``end_within`` is Guardian.end_within. ``close_steps`` closes the worker's blueprint.
        """
        self.put_back = 0
        self._consumer = consumer
        self._running = running
        self._ledger = ledger
        self._timeout = timeout
        self._acked_timeout = acked_timeout
        self._end_within = end_within
        self._close_steps = close_steps
        self._lock = threading.Lock()
        self._begun = False
        self._cold = threading.Event()
        # Monotonic; when each kind of shutdown was first asked for. Written by the guardian's thread, too.
        self._asked_at: dict[End, float] = {}

    @property
    def begun(self) -> bool:
        """Whether any shutdown was asked for, even if a CPU-bound task keeps it from starting."""
        return bool(self._asked_at)

    def patience(self, end: End) -> float:
        """Start the timeouts for ``end``; returns how many seconds the process may still take. Takes no lock."""
        self._asked_at.setdefault(end, time.monotonic())
        self._running.drain()  # the consumer needs several loop iterations to close, and each could start a task
        timeout = self._acked_timeout if self._acked() else self._timeout
        return HANG_TIMEOUT + (timeout if end is End.WARM else 0.0)

    def expire(self, request: Request | None) -> bool:
        """Whether the time is up for ``request``, which blocks the loop; with None, whether it is up for all tasks.

        If so, the request is marked for the signal handler to interrupt it. Called by the watchdog: takes no lock.
        """
        now = time.monotonic()
        if now < self._deadline(acked=False):
            return False
        if now < self._deadline(acked=self._acked() > 0 if request is None else request.delivery.settled is not None):
            return False
        if request is not None and not isinstance(request.stopping, PutBack):
            request.stopping = PutBack()
            self.put_back += 1
        return True

    def _deadline(self, *, acked: bool) -> float:
        """When tasks are interrupted whose messages were acked when they started, or the others."""
        warm = self._asked_at.get(End.WARM, math.inf) + (self._acked_timeout if acked else self._timeout)
        return min(warm, self._asked_at.get(End.COLD, math.inf))

    def _acked(self) -> int:
        """How many tasks would be lost: they run, or their results are not stored yet."""
        unsettled = self._ledger.at(Stage.RUNNING, Stage.FINISHED)
        return sum(request.delivery.settled is not None for request in unsettled)

    def ask(self, end: End) -> None:
        """Begin to shut down; does not wait.

        Warm: take no new work, wait for running tasks, and put back those that run longer than the timeout. Cold: put
        running tasks back now, also if a warm shutdown has begun.
        """
        self._end_within(self.patience(end))
        if end is End.COLD:
            self._cold.set()
            self._begin("Cold shutdown: putting running tasks back")
        else:
            running = len(self._ledger.at(Stage.RUNNING, Stage.FINISHED))  # the latter wait for their results' store
            wait = (
                f", waiting up to {self._timeout:g} s for running tasks ({running}). A second Ctrl-C, or SIGQUIT, puts "
                "them back at once"
            )
            acked = self._acked() if self._acked_timeout > self._timeout else 0
            if acked:
                wait += (
                    f". {acked} of them would be lost, for their messages were acked when they started: they get up to "
                    f"{self._acked_timeout:g} s"
                )
            self._begin(f"Warm shutdown: taking no new work{wait if running else ''}")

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
            drained = self._drained(self._deadline(acked=False))
            if not drained and self._acked_timeout > self._timeout and self._acked() and not self._cold.is_set():
                self._put_back(acked=False)
                drained = self._drained(self._deadline(acked=True))
            if not drained:
                self._put_back(acked=True)
            self._let_the_loop_close()
        finally:
            self._consumer.stop()

    def _drained(self, deadline: float) -> bool:
        """Wait for running tasks; False if some still run at ``deadline``, or when a cold shutdown is asked for.

        Also waits for the consumer's loop to close: see ``_let_the_loop_close``.
        """
        closed = self._consumer.closed
        while not self._cold.is_set() and (left := deadline - time.monotonic()) > 0:
            turn = min(left, TURN)
            if closed.wait(turn) and self._ledger.wait_empty(turn):
                return True
        closed.wait(INTERRUPT_TIMEOUT)  # not for longer, since a task may be keeping the loop from running
        return self._ledger.wait_empty(0.0)

    def _let_the_loop_close(self) -> None:
        """Give the consumer's loop, and the messages that it has taken last, some time before the connection ends.

        Such a message may have to move to another queue. If the connection ended in the middle of that, the message
        would be there twice. The loop can be late because a task has kept it from running, or it has many messages.
        """
        closed = self._consumer.closed
        if not closed.is_set() and closed.wait(SETTLE_TIMEOUT):
            self._ledger.wait_empty(SETTLE_TIMEOUT)

    def _put_back(self, *, acked: bool) -> None:
        """Put running tasks back; with ``acked`` also end those that are lost then."""
        count = self._running.put_back(acked=acked)
        self.put_back += count
        if count or acked:
            logger.warning("Putting %d running tasks back on their queues", count)
        if self._ledger.wait_empty(INTERRUPT_TIMEOUT):
            return
        abandoned = self._running.abandon(acked=acked)
        if abandoned:
            logger.warning("%d tasks do not end; their messages go back all the same", abandoned)
        if acked and not self._ledger.wait_empty(SETTLE_TIMEOUT):
            self.put_back = max(self.put_back, len(self._ledger))
            logger.error("%d tasks could not be settled; the broker delivers them again", len(self._ledger))
