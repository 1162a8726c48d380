"""Stops running tasks from outside their slots: on a revoke, after a time limit, and at shutdown.

A body that can be interrupted exits, and its slot settles it. Otherwise the request is settled immediately, and its
slot discards the late outcome.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Collection

from greenworker.base import patterns
from greenworker.errors import GreenworkerError
from greenworker.execution.executor import with_traceback
from greenworker.execution.interruption import interrupt
from greenworker.execution.ledger import Ledger
from greenworker.execution.outcome import Outcome, Requeued, Revoked, TimedOut
from greenworker.execution.request import IllegalStageError, Move, Request, Stage
from greenworker.execution.settlement import Settler
from greenworker.pool.base import Pool, Run
from greenworker.protocol.lineage import ancestor_stamps, wholes_of
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.stamps import stamps_of

logger = logging.getLogger(__name__)


class CannotTerminateError(GreenworkerError):
    """The pool cannot interrupt the running tasks that should be terminated."""


class RunningTasks:
    """The running tasks of a worker. Thread-safe. No method waits for a task to finish."""

    def __init__(self, ledger: Ledger, pool: Pool, settler: Settler) -> None:
        self._ledger = ledger
        self._pool = pool
        self._settler = settler

    def find(self, ids: Collection[str], stamps: Collection[str] = ()) -> list[Request]:
        """Return the running requests with one of these ids or stamps, and the parts of those ids."""
        wanted_ids = set(ids)
        wanted_stamps = set(stamps)

        def is_wanted(message: TaskMessage) -> bool:
            if not wanted_ids.isdisjoint([message.id, *wholes_of(message)]):
                return True
            return bool(stamps) and not wanted_stamps.isdisjoint([*stamps_of(message), *ancestor_stamps(message)])

        return [request for request in self._ledger.at(Stage.RUNNING) if is_wanted(request.message)]

    def terminate(
        self,
        ids: Collection[str],
        stamps: Collection[str] = (),
        error: type[Exception] | None = None,
        *,
        signum: int | None = None,
    ) -> int:
        """Terminate the running tasks with one of these ids or stamps as REVOKED, and return their number.

        With ``error``, raise that instead in those whose pool has soft time limits. They may catch it, and their own
        outcome counts.

        Raise CannotTerminateError if there are any and the pool cannot interrupt them. To keep other tasks from
        starting, use ``Dispatcher.revoke``.
        """
        return self._terminate(self.find(ids, stamps), Revoked("terminated", signum), error)

    def terminate_all(self, pattern: str, *, requeue: bool) -> int:
        """Like ``terminate``, for the tasks whose names match. With ``requeue``, they run again from the start."""
        running = [each for each in self._ledger.at(Stage.RUNNING) if patterns.matches(each.name, pattern)]
        return self._terminate(running, Requeued(terminated=True) if requeue else Revoked("terminated"))

    def _terminate(self, running: Collection[Request], outcome: Outcome, error: type[Exception] | None = None) -> int:
        green = [request for request in running if request.child is None]
        if green and not self._pool.capabilities.terminate:
            raise CannotTerminateError(
                f"cannot terminate {len(green)} running task(s), including {green[0]}: this worker's pool cannot "
                "interrupt a task; [worker] pool = gevent can, and so can isolation = process"
            )
        count = 0
        for request in running:
            run = request.run
            if run is None:
                continue
            if error is None or "soft_time_limit" in request.task.ignored_limits:
                count += interrupt(request, run, outcome)
            else:
                count += (request.child or run).throw(error())
        return count

    def settle_overdue(self, request: Request, run: Run, outcome: TimedOut) -> None:
        """Settle a request whose body is still running after its hard limit, and free its slot."""
        freed = self._pool.abandon(run)
        logger.warning(
            "Task %s is still running after its time limit of %g s: its message is settled, and its slot is %s",
            request,
            outcome.limit,
            "replaced" if freed else "unavailable until it exits, because too many tasks are overdue",
        )
        # Not in the timer's greenlet, because storing the result may block.
        located = with_traceback(outcome, run.interrupted)
        threading.Thread(target=self._settle, args=(request, located), name="overdue", daemon=True).start()

    def drain(self) -> None:
        """Stop starting new tasks. Takes no lock."""
        self._pool.drain()

    def requeue(self) -> int:
        """Requeue the message of every running task, and return their number.

        An interruptible body is interrupted, and its message is requeued after it has cleaned up. In other pools the
        message is requeued immediately, since waiting would change nothing. Early-acked tasks are stopped too,
        which loses them. Tasks that the watchdog has already interrupted are left to clean up.
        """
        running = [each for each in self._ledger.at(Stage.RUNNING) if not isinstance(each.stopping, Requeued)]
        for request in running:
            if request.run is None or not interrupt(request, request.run, Requeued()):
                self._settle(request, Requeued())
        return len(running)

    def abandon(self) -> int:
        """Requeue the messages of bodies that swallowed their interruption, and return their number."""
        running = self._ledger.at(Stage.RUNNING)
        for request in running:
            self._settle(request, Requeued())
        return len(running)

    def _settle(self, request: Request, outcome: Outcome) -> None:
        try:
            request.move(Move.FINISH)
        except IllegalStageError:
            return  # the body finished first, with an outcome of its own
        self._settler.settle(request, outcome)
