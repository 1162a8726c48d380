"""Returns messages from side queues to their own queue when their task has no ``max_running`` any more.

While a task has that limit, its workers empty its side queues (max_running.py). When the limit is removed from the code
or the settings, or the whole task is, nobody would. So each worker that can reach a limits store looks there now and
then, in a thread of its own, for side queues of tasks without a limit, and of tasks that it does not know but would get
from its queues: they become dead letters like all others of that name. It leaves those alone that were in use lately:
other workers may still have the limit.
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
from greenworker.limits.store import FORGET_AFTER, Claim, LimitStore, SideQueue, all_side_queues

logger = logging.getLogger(__name__)

FIRST_LOOK = 5.0  # seconds beyond the time after which a side queue counts as abandoned
LOOK_INTERVAL = 600.0
CHUNK = 100  # messages moved together


class RemovedLimits:
    """Looks from ``start`` on, for as long as ``timer`` runs."""

    def __init__(self, app: App, timer: Timer, discard: Callable[[QueueSpec], None]) -> None:
        """``discard`` has a queue deleted, soon, if it is empty."""
        self._app = app
        self._timer = timer
        self._discard = discard
        self._limited = {task.name: limits_of(task).max_running is not None for task in app.tasks.values()}
        self._left_after = max(FORGET_AFTER, app.settings.broker.lease_timeout)  # seconds without a change

    def start(self) -> None:
        """Begin to look. Does not wait."""
        if limit_store(self._app.settings) is not None:
            self._look_in(self._left_after + FIRST_LOOK)

    def _look_in(self, delay: float) -> None:
        look = threading.Thread(target=self._look, name="removed limits", daemon=True)
        self._timer.call_later(delay, look.start)

    def _look(self) -> None:
        store = limit_store(self._app.settings)
        assert store is not None
        try:
            self.give_back(store)
        except StateFolderError:
            pass  # there is no file, so there are no side queues
        except GreenworkerError as exc:
            logger.warning("Messages that wait for limits which are no more are looked for again later: %s", exc)
        finally:
            store.close()
            self._look_in(LOOK_INTERVAL)

    def give_back(self, store: LimitStore) -> None:
        """Empty the side queues of tasks without a limit. Raises GreenworkerError."""
        for side in all_side_queues(store):
            limited = self._limited.get(side.task, side.origin not in self._app.settings.worker.taken_queues)
            if not limited and side.idle > self._left_after:
                self._empty(store, side)

    def _empty(self, store: LimitStore, side: SideQueue) -> None:
        # Claiming a place, of a name that nobody else uses, is the way to learn the side queue's mark.
        [answer] = store.take([Claim(f"{side.name}@lifted", uuid4().hex, 1.0, side=side.entry)])
        settings, origin, count = self._app.settings, self._app.queue_spec(side.origin), 0
        queue = driver_for(settings).dead_queue(side.name, publisher_options(settings))
        waiting = queue.letters()
        try:
            while letters := list(itertools.islice(waiting, CHUNK)):
                count += queue.move(letters, [Outgoing(each.envelope, origin.name, queue=origin) for each in letters])
        finally:
            queue.close()
            if count:
                logger.warning(
                    "Task %s has no max_running here any more: %d messages that waited for it are back on queue %s",
                    *(side.task, count, origin.name),
                )
        if store.forget(side, answer.mark):
            self._discard(origin.beside(side.name))
