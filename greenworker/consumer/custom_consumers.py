"""Custom consumers: user boot steps that consume non-task messages over a separate connection.

Invariants:

* The connection is opened when a step first asks for it, and closed together with the task connection.
* Only the steps use it while they start and stop. In between, a (green) thread waits for messages and calls their
  handlers, which may block without holding up any task.
* No step can block on this connection forever: it is aborted after a timeout.
* If the connection is lost or a handler raises, only these steps restart, on a new connection, so the broker redelivers
  whatever they have not acked. The task connection is unaffected.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from greenworker.base.clock import Timer, TimerEntry, backoff
from greenworker.base.threads import LoopThread
from greenworker.bootsteps import Step
from greenworker.broker.drivers import connection_driver_class
from greenworker.broker.listening import ListeningConnection
from greenworker.settings.shutdown import UNATTENDED_TIMEOUT

logger = logging.getLogger(__name__)

# All in seconds
POLL_TIMEOUT = 0.25  # per wait for messages; a stop request is noticed between waits
START_TIMEOUT = 300.0  # for the steps to start; they may do more than declare queues
STOP_TIMEOUT = 5.0  # for the steps to stop, and until a message handler that is still running is logged
RESTART_DELAYS = 1.0, 30.0


class CustomConsumers:
    """Runs the steps that use ``consumer.connection``. Called from the consumer's loop.

    The thread owns ``_connection`` and ``_steps`` between ``begin`` and ``end``. At all other times the loop owns them.
    """

    def __init__(self, connect: Callable[[], Any], timer: Timer, parent: Any) -> None:
        """``connect`` returns an open kombu connection or raises BrokerError. ``parent`` is passed to the steps."""
        self._connect = connect
        self._timer = timer
        self._abort_timer: TimerEntry | None = None  # aborts the connection when it fires
        self._parent = parent
        self._connection: ListeningConnection | None = None
        self._steps: list[Step[Any]] = []
        self._thread = LoopThread("custom consumers", self._run)

    def connection_for(self, step: Step[Any] | None) -> Any:
        """Return the kombu connection and register ``step``, the step now starting, as a user. Raises BrokerError."""
        if self._connection is None:
            opened = self._connect()
            self._connection = connection_driver_class(opened).listening(opened)
            self._abort_after(START_TIMEOUT)
        if step is not None and step not in self._steps:
            self._steps.append(step)
        return self._connection.kombu

    def begin(self) -> None:
        """Start delivering messages. Called once all steps have started."""
        self._abort_after(None)
        if self._steps:
            self._thread.start()

    def end(self) -> None:
        """Stop delivering messages before the steps stop, waiting for a running handler, as Celery does.

        Safe to call before ``begin``.
        """
        if not self._thread.stop(STOP_TIMEOUT):
            logger.warning("A message handler of a boot step is still running after %g s; waiting", STOP_TIMEOUT)
            self._thread.stop(UNATTENDED_TIMEOUT)  # it may have acked its message already
        self._abort_after(STOP_TIMEOUT)

    def close(self) -> None:
        """Close the connection, if there is one. Called once the steps have stopped."""
        self._steps.clear()
        self._close()

    def keep_alive(self) -> None:
        """See Source.keep_alive."""
        if self._connection is not None:
            self._connection.keep_alive()

    def _abort_after(self, seconds: float | None) -> None:
        """Abort the connection after ``seconds``, unblocking anything that waits on it. None cancels the timeout."""
        timer_entry, self._abort_timer = self._abort_timer, None
        if timer_entry is not None:
            timer_entry.cancel()
        if seconds is not None and self._connection is not None:
            self._abort_timer = self._timer.call_later(seconds, self._connection.interrupt)

    def _close(self) -> None:
        if self._connection is not None:
            self._abort_after(STOP_TIMEOUT)
            self._connection.kombu.collect()
            self._abort_after(None)
            self._connection = None

    # --- in the thread ------------------------------------------------------------------------------------------

    def _run(self) -> None:
        delays = backoff(*RESTART_DELAYS)
        while not self._thread.stopping:
            try:
                if self._connection is None:
                    self._restart_steps()
                    self._abort_after(None)
                self._serve()
            except Exception as exc:  # a handler or a restarting step can raise anything
                if self._thread.stopping:
                    return
                delay = next(delays)
                is_lost = self._connection is None or isinstance(exc, self._connection.errors)
                logger.error(
                    "Restarting step(s) %s in %.1f s because %s: %s: %s",
                    ", ".join(step.name for step in self._steps),
                    delay,
                    "the connection was lost" if is_lost else "a message handler failed",
                    type(exc).__name__,
                    exc,
                    exc_info=not is_lost,
                )
                self._abort_after(STOP_TIMEOUT)
                self._stop_steps()
                self._close()
                self._thread.pause(delay)

    def _serve(self) -> None:
        """Dispatch messages until ``end`` is called. Handler exceptions and connection errors propagate."""
        connection = self._connection
        assert connection is not None
        for step in self._steps:
            for consumer in getattr(step, "consumers", ()):  # in this thread, since a message can arrive mid-call
                consumer.consume()
        while not self._thread.stopping:
            try:
                connection.kombu.drain_events(timeout=POLL_TIMEOUT)
            except TimeoutError:
                pass  # no message arrived
            connection.check_alive()

    def _restart_steps(self) -> None:
        for step in tuple(self._steps):
            if not self._thread.stopping:
                step.start(self._parent)

    def _stop_steps(self) -> None:
        for step in reversed(self._steps):
            try:
                step.stop(self._parent)
            except Exception:  # the step must be restarted regardless
                logger.exception("Step %s could not be stopped", step.name)
