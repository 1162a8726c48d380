"""Returns messages from side queues to their original queue when their task no longer has ``max_running``.

While a task has that limit, its workers drain its side queues (max_running.py). Once the limit or the task is removed,
nothing would. So every worker that can reach a limit store periodically scans it, in a separate thread, for side queues
of two kinds of task: those without a limit, and unregistered ones from the queues that it consumes. The latter are then
dead-lettered like any unregistered task. Recently used side queues are skipped, because other workers may still have
the limit.
"""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Callable
from uuid import uuid4

from greenworker.app.app import App
from greenworker.app.limits import limits_of
from greenworker.app.services import driver_for, limit_store, publisher_options
from greenworker.base.clock import Timer
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.errors import GreenworkerError, StateFolderError
from greenworker.limits.store import FORGET_AFTER, LimitStore, PermitClaim, SideQueue, all_side_queues

logger = logging.getLogger(__name__)

FIRST_SCAN_MARGIN = 5.0  # seconds added to the time after which a side queue counts as abandoned
SCAN_INTERVAL = 600.0
CHUNK = 100  # messages moved per batch


class RemovedLimits:
    """Scans periodically, from ``start`` until ``timer`` stops."""

    def __init__(self, app: App, timer: Timer, discard: Callable[[QueueSpec], None]) -> None:
        """``discard`` schedules a queue for deletion if it is empty."""
        self._app = app
        self._timer = timer
        self._discard = discard
        self._limited = {task.name: limits_of(task).max_running is not None for task in app.tasks.values()}
        self._abandoned_after = max(FORGET_AFTER, app.settings.broker.lease_timeout)  # seconds without a change

    def start(self) -> None:
        """Schedule the first scan."""
        if limit_store(self._app.settings) is not None:
            self._schedule_scan(self._abandoned_after + FIRST_SCAN_MARGIN)

    def _schedule_scan(self, delay: float) -> None:
        thread = threading.Thread(target=self._scan, name="removed limits", daemon=True)
        self._timer.call_later(delay, thread.start)

    def _scan(self) -> None:
        store = limit_store(self._app.settings)
        assert store is not None
        try:
            self.drain_abandoned(store)
        except StateFolderError:
            pass  # there is no file, so there are no side queues
        except GreenworkerError as exc:
            logger.warning("Cannot scan for messages waiting on removed limits; retrying later: %s", exc)
        finally:
            store.close()
            self._schedule_scan(SCAN_INTERVAL)

    def drain_abandoned(self, store: LimitStore) -> None:
        """Drain the side queues of tasks without a limit. Raise GreenworkerError on failure."""
        for side in all_side_queues(store):
            limited = self._limited.get(side.task, side.origin not in self._app.settings.worker.consumed_queues)
            if not limited and side.idle > self._abandoned_after:
                self._drain(store, side)

    def _drain(self, store: LimitStore, side: SideQueue) -> None:
        # The only way to read a side queue's mark is to claim a permit, so claim one under an otherwise unused name.
        [answer] = store.acquire([PermitClaim(f"{side.name}@lifted", uuid4().hex, 1.0, side=side.entry)])
        settings, origin, count = self._app.settings, self._app.queue_spec(side.origin), 0
        queue = driver_for(settings).dead_queue(side.name, publisher_options(settings))
        waiting = queue.browse()
        try:
            while batch := list(itertools.islice(waiting, CHUNK)):
                count += queue.move(batch, [Outgoing(each.envelope, origin.name, queue=origin) for each in batch])
        finally:
            queue.close()
            if count:
                logger.warning(
                    "Task %s no longer has max_running here: %d waiting message(s) moved back to queue %s",
                    *(side.task, count, origin.name),
                )
        if store.forget(side, answer.mark):
            self._discard(origin.auxiliary_queue(side.name))
