"""Visitors: boot steps of users that take other programs' messages, over a connection of their own.

Rules this file keeps:

* The connection is opened when a step first asks for it, and closed with the consumer's.
* While the steps start and stop, they alone use it. In between, a (green) thread waits for messages and calls their
  handlers, which may wait: they hold up no task.
* No step waits on this connection without end: after a while, it is broken.
* If the connection is lost, or a handler raises, only these steps start anew, over a new connection. So the broker
  delivers again what they have not acked. The tasks' connection stays.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from greenworker.base.clock import Timer, TimerEntry, backoff
from greenworker.base.threads import LoopThread
from greenworker.bootsteps import Step
from greenworker.broker.drivers import driver_over
from greenworker.broker.listening import ListeningConnection

logger = logging.getLogger(__name__)

# All in seconds
TURN = 0.25  # in one wait for messages; a stop comes between two of them
START_TIMEOUT = 300.0  # for the steps to start; they may do more than to declare queues
STOP_TIMEOUT = 5.0  # for the handler of a message to end, and for the steps to stop
RESTART_DELAYS = 1.0, 30.0


class Visitors:
    """Used by the consumer's loop. ``_connection`` and ``_steps`` are the loop's until ``begin``, and from ``end`` on;
    in between they are the thread's.
    """

    def __init__(self, connect: Callable[[], Any], timer: Timer, parent: Any) -> None:
        """``connect`` returns an open kombu connection, or raises BrokerError. ``parent`` is that of the steps."""
        self._connect = connect
        self._timer = timer
        self._limit: TimerEntry | None = None  # breaks the connection
        self._parent = parent
        self._connection: ListeningConnection | None = None
        self._steps: list[Step[Any]] = []
        self._thread = LoopThread("boot steps' messages", self._run)

    def connection_for(self, step: Step[Any] | None) -> Any:
        """The kombu connection. ``step``: the one that starts just now, and means to use it. Raises BrokerError."""
        if self._connection is None:
            opened = self._connect()
            self._connection = driver_over(opened).listening(opened)
            self._break_after(START_TIMEOUT)
        if step is not None and step not in self._steps:
            self._steps.append(step)
        return self._connection.kombu

    def begin(self) -> None:
        """All steps have started: take their messages from now on."""
        self._break_after(None)
        if self._steps:
            self._thread.start()

    def end(self) -> None:
        """The steps are about to stop. Waits a moment for the handler of a message. Harmless before ``begin``."""
        if not self._thread.stop(STOP_TIMEOUT):
            logger.warning("The handler of a message in a boot step has not ended after %g s", STOP_TIMEOUT)
        self._break_after(STOP_TIMEOUT)

    def close(self) -> None:
        """The steps have stopped: close the connection. Harmless if there is none."""
        self._steps.clear()
        self._close()

    def keep_alive(self) -> None:
        """See Source.keep_alive."""
        if self._connection is not None:
            self._connection.keep_alive()

    def _break_after(self, seconds: float | None) -> None:
        """Break the connection then, whoever waits on it; with None, do not."""
        limit, self._limit = self._limit, None
        if limit is not None:
            limit.cancel()
        if seconds is not None and self._connection is not None:
            self._limit = self._timer.call_later(seconds, self._connection.hang_up)

    def _close(self) -> None:
        if self._connection is not None:
            self._break_after(STOP_TIMEOUT)
            self._connection.kombu.collect()
            self._break_after(None)
            self._connection = None

    # --- in the thread ------------------------------------------------------------------------------------------

    def _run(self) -> None:
        delays = backoff(*RESTART_DELAYS)
        while not self._thread.stopping:
            try:
                if self._connection is None:
                    self._start_again()
                    self._break_after(None)
                self._serve()
            except Exception as exc:  # whatever a handler, or a step that starts again, raises
                if self._thread.stopping:
                    return
                delay = next(delays)
                is_lost = self._connection is None or isinstance(exc, self._connection.errors)
                logger.error(
                    "The steps %s start again in %.1f s, since %s: %s: %s",
                    *(", ".join(step.name for step in self._steps), delay),
                    "their connection is lost" if is_lost else "the handler of a message failed",
                    *(type(exc).__name__, exc),
                    exc_info=not is_lost,
                )
                self._break_after(STOP_TIMEOUT)
                self._stop_steps()
                self._close()
                self._thread.pause(delay)

    def _serve(self) -> None:
        """Have messages handled until ``end``. Raises whatever a handler raises, and the errors of the connection."""
        connection = self._connection
        assert connection is not None
        for step in self._steps:
            for consumer in getattr(step, "consumers", ()):  # here, as a message may come before this returns
                consumer.consume()
        while not self._thread.stopping:
            try:
                connection.kombu.drain_events(timeout=TURN)
            except TimeoutError:
                pass  # there was no message
            connection.check_life()

    def _start_again(self) -> None:
        for step in tuple(self._steps):
            if not self._thread.stopping:
                step.start(self._parent)

    def _stop_steps(self) -> None:
        for step in reversed(self._steps):
            try:
                step.stop(self._parent)
            except Exception:  # it has to start again all the same
                logger.exception("Step %s could not be stopped", step.name)
