"""Ends running tasks from outside: revoked ones, those that outlive their time limit, and at a shutdown all.

Where a body can be interrupted, it ends by itself, and its slot settles it. Else its request is settled at once, and
its slot drops the late outcome.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Collection

from greenworker.errors import GreenworkerError
from greenworker.execution.executor import with_place
from greenworker.execution.interruption import interrupt
from greenworker.execution.ledger import Ledger
from greenworker.execution.outcome import Outcome, PutBack, Revoked, TimedOut
from greenworker.execution.request import FINISH, RUNNING, IllegalStageError, Request
from greenworker.execution.settlement import Settler
from greenworker.pool.base import Pool, Run
from greenworker.protocol.stamps import stamps_of

logger = logging.getLogger(__name__)


class CannotTerminateError(GreenworkerError):
    """Running tasks were to be ended in a pool that cannot interrupt them."""


class RunningTasks:
    """The running tasks of a worker. Any greenlet or thread may use it; no method waits for the end of a task."""

    def __init__(self, ledger: Ledger, pool: Pool, settler: Settler) -> None:
        self._ledger = ledger
        self._pool = pool
        self._settler = settler

    def find(self, ids: Collection[str], stamps: Collection[str] = ()) -> list[Request]:
        """Those with one of these ids or stamps."""
        return [
            request
            for request in self._ledger.at(RUNNING)
            if request.id in ids or (stamps and not set(stamps).isdisjoint(stamps_of(request.message)))
        ]

    def terminate(self, ids: Collection[str], stamps: Collection[str] = ()) -> int:
        """End those with one of these ids or stamps, as REVOKED. (``Dispatcher.revoke`` keeps others from starting.)

        Returns how many there were. Raises CannotTerminateError where there are some and the pool cannot end them.
        """
        running = self.find(ids, stamps)
        if running and not self._pool.capabilities.terminate:
            raise CannotTerminateError(
                f"{len(running)} running tasks are not ended, {running[0]} among them: this worker's pool cannot "
                "interrupt a task; [worker] pool = gevent can"
            )
        return sum(
            interrupt(request, request.run, Revoked("terminated")) for request in running if request.run is not None
        )

    def settle_overdue(self, request: Request, run: Run, outcome: TimedOut) -> None:
        """Settle a request whose body goes on after its hard limit, and free its slot."""
        freed = self._pool.give_up(run)
        logger.warning(
            "Task %s goes on after its time limit of %g s: it is settled without it, and its slot is %s",
            request,
            outcome.limit,
            "replaced" if freed else "lost until it ends: too many do so",
        )
        # Not in the timer's greenlet: storing the result may have to wait.
        told = with_place(outcome, run.interrupted)
        threading.Thread(target=self._settle, args=(request, told), name="overdue", daemon=True).start()

    def drain(self) -> None:
        """Let no more tasks start. Takes no lock."""
        self._pool.drain()

    def put_back(self, *, acked: bool = True) -> int:
        """Put back the message of every running task; returns how many there were.

        A body that can be interrupted is, and its message follows when it has cleaned up. In pools that cannot do it
        the message goes at once: waiting would not change anything. ``acked``: also end tasks whose messages were acked
        when they started, so that they are lost. Those that the watchdog has interrupted already are left to clean up.
        """
        running = [request for request in self._all(acked) if not isinstance(request.stopping, PutBack)]
        for request in running:
            if request.run is None or not interrupt(request, request.run, PutBack()):
                self._settle(request, PutBack())
        return len(running)

    def abandon(self, *, acked: bool = True) -> int:
        """Put back the messages of bodies that swallowed their interruption; returns how many there were."""
        running = self._all(acked)
        for request in running:
            self._settle(request, PutBack())
        return len(running)

    def _all(self, acked: bool) -> list[Request]:
        return [request for request in self._ledger.at(RUNNING) if acked or request.delivery.settled is None]

    def _settle(self, request: Request, outcome: Outcome) -> None:
        try:
            request.move(FINISH)
        except IllegalStageError:
            return  # its body was faster: it has an outcome of its own
        self._settler.settle(request, outcome)
