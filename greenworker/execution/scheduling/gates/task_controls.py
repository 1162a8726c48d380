"""What operators change about tasks by remote control: pausing them by name, and ``max_running``.

Rules:

* The messages of a paused task are moved to a side queue of their queue and pattern. Its name follows from those two,
  so a pause needs no limit store.
* After a resume, or once a limit is removed, the side queues are emptied into their own queues. Every node does that,
  and again whenever it starts, so no message stays behind if one of them is killed.
* During a pause, every node uses the side queues regularly: a policy of RabbitMQ may delete those that are unused.
"""

from __future__ import annotations

import functools
import logging
import time
from collections.abc import Callable
from typing import Protocol

from greenworker.app.app import App
from greenworker.app.services import driver_for, publisher_options, stored_topic
from greenworker.base.clock import backoff
from greenworker.base.patterns import matches
from greenworker.base.threads import LoopThread
from greenworker.broker.delivery import Delivery
from greenworker.broker.limits.keyed import KeyedLimit
from greenworker.broker.limits.store import SideQueue, paused_queue
from greenworker.broker.task_stores import CONTROL_STATE
from greenworker.errors import GreenworkerError, UsageError
from greenworker.execution.request import Request
from greenworker.execution.scheduling.dispatch import Dispatcher
from greenworker.execution.scheduling.gates.base import Answer, Divert, Gate
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.side_queues.queues import SideQueues
from greenworker.execution.scheduling.stats import TaskStats
from greenworker.execution.state_table import StateTable
from greenworker.protocol.control_state import PAUSE, RUNNING, now

logger = logging.getLogger(__name__)

RETURN_DELAY, RETURN_DELAY_MAX = 0.25, 10.0  # seconds between checks of the side queues
RETURN_PERIOD = 60.0  # seconds after a resume during which messages may still be on their way to a side queue
KEEP_INTERVAL = 5.0  # the minimum seconds between two uses of a paused task's side queue
STOP_TIMEOUT = 5.0


class RunningLimits(Protocol):
    """See WorkerLimits in worker/limits.py."""

    @property
    def per_worker(self) -> list[str]: ...

    def set_max_running(self, task: str, count: int) -> KeyedLimit | None: ...

    def removed_side_queue(self, task: str, queue: str) -> SideQueue | None: ...


class TaskControls(Gate):
    """Applies and persists the commands. ``paused`` maps the name of each paused task to its pattern. Thread-safe."""

    def __init__(
        self,
        app: App,
        *,
        side_queues: SideQueues,
        dispatcher: Callable[[], Dispatcher],
        limits: RunningLimits,
        call_soon: Callable[[Callable[[], None]], None],
        changes: StateTable,
        changed_at: StateTable,
    ) -> None:
        """``changes`` maps subjects (protocol/control_state.py) to their values, which are 0 once they are undone."""
        self.paused: dict[str, str] = {}
        self.names = self.paused
        self._app = app
        self._side_queues = side_queues
        self._dispatcher = dispatcher
        self._limits = limits
        self._call_soon = call_soon
        self._changes = changes
        self._changed_at = changed_at
        self._side_queue = functools.lru_cache(1_000)(paused_queue)
        self._thread = LoopThread("paused tasks", self._run)
        self._return_until = 0.0  # monotonic
        self._delays = backoff(RETURN_DELAY, RETURN_DELAY_MAX)

    def start(self) -> None:
        """Apply the changes from before this worker started, and log them, since the code does not show them."""
        self._apply_pauses()
        for pattern in self._subjects(PAUSE, active=True):
            logger.warning("Task %s is paused. To resume it: greenworker control resume_task '%s'", pattern, pattern)
        for task, count in self.max_running.items():
            try:
                self._limits.set_max_running(task, count)
                logger.warning("Task %s: max_running = %d, set by remote control; this overrides its code", task, count)
            except GreenworkerError as exc:
                logger.error("Task %s: max_running = %d, set by remote control, does not apply: %s", task, count, exc)
        if self._changes.entries:
            self._thread.start()

    def stop(self) -> None:
        """Stop returning messages, after the current batch."""
        self._thread.stop(STOP_TIMEOUT)

    # --- commands -----------------------------------------------------------------------------------------------

    @property
    def max_running(self) -> dict[str, int]:
        """The limits that are set by remote control, by task name."""
        return self._subjects(RUNNING, active=True)

    @property
    def worker_limits(self) -> list[str]:
        """See WorkerLimits.per_worker."""
        return self._limits.per_worker

    def set_paused(self, pattern: str, paused: bool) -> None:
        """Pause or resume the tasks whose names match ``pattern``. Raise UsageError if the broker cannot."""
        if not self._app.publisher.can_park:
            raise UsageError(
                "tasks can only be paused by name on RabbitMQ, Redis, PostgreSQL or the embedded broker; use pause"
            )
        self._record(f"{PAUSE} {pattern}", int(paused))
        self._apply_pauses()
        if paused:
            self._call_soon(self._move_prefetched)

    def set_max_running(self, task: str, count: int) -> KeyedLimit | None:
        """See WorkerLimits.set_max_running."""
        limit = self._limits.set_max_running(task, count)
        self._record(f"{RUNNING} {task}", count)
        return limit

    def _record(self, subject: str, value: int) -> None:
        self._changed_at.put({subject: now()})
        self._changes.put({subject: value})
        if not value:
            self._return_until = time.monotonic() + RETURN_PERIOD
            self._delays = backoff(RETURN_DELAY, RETURN_DELAY_MAX)
        self._thread.start()
        self._thread.notify()

    def _subjects(self, kind: str, *, active: bool) -> dict[str, int]:
        return {
            subject.removeprefix(f"{kind} "): value
            for subject, value in list(self._changes.entries.items())
            if subject.startswith(f"{kind} ") and bool(value) == active
        }

    def _apply_pauses(self) -> None:
        patterns = self._subjects(PAUSE, active=True)
        paused = {name: each for each in patterns for name in self._app.tasks if matches(name, each)}
        self.paused.update(paused)  # in place: the consumer refers to it
        for name in self.paused.keys() - paused.keys():
            self.paused.pop(name, None)

    # --- messages of paused tasks -------------------------------------------------------------------------------

    def set_aside(self, pattern: str, delivery: Delivery) -> bool:
        """Move a paused task's message before it becomes a request, and return whether it did. Runs in the loop."""
        if delivery.redelivered or delivery.side_queue:  # it may be running here, or have a permit reserved
            return False
        side = self._side_queue(delivery.queue, pattern)
        self._side_queues.put_unread(delivery, side, self._dispatcher().refresh_prefetch)
        return True

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        pattern = self.paused.get(request.message.task)
        return None if pattern is None else Divert(self._side_queue(request.delivery.queue, pattern))

    def _move_prefetched(self) -> None:
        paused = dict(self.paused)
        self._dispatcher().withdraw(
            lambda request: request.name in paused and request.stopping is None,
            lambda request: Divert(self._side_queue(request.delivery.queue, paused[request.name])),
        )

    # --- in the thread ------------------------------------------------------------------------------------------

    def _run(self) -> None:
        emptied: list[SideQueue] = []  # there are more to empty if a queue is added at run time
        keep_at = time.monotonic() + KEEP_INTERVAL
        while not self._thread.stopping:
            sides = self._unused_side_queues()
            if sides and (sides != emptied or time.monotonic() < self._return_until):
                emptied = []
                try:
                    if not self._empty_side_queues(sides):
                        emptied = sides
                except GreenworkerError as exc:
                    logger.warning("Cannot return the messages of resumed tasks to their queues; retrying: %s", exc)
            if time.monotonic() >= keep_at:
                keep_at = time.monotonic() + KEEP_INTERVAL
                self._keep_side_queues()
            self._thread.wait(next(self._delays))

    def _keep_side_queues(self) -> None:
        """Cover all queues of the app: the others may be scaled to zero, since paused tasks are no demand."""
        patterns = self._subjects(PAUSE, active=True)
        if not patterns:
            return
        settings = self._app.settings
        try:
            origins = dict(self._side_queues.origins)
            for name in set(self._app.known_queues()).difference(origins):
                origins[name] = self._app.queue_spec(name)
            sides = [paused_queue(name, pattern) for name in origins for pattern in patterns]
            queues = [origins[side.origin].auxiliary_queue(side.name) for side in sides]
            driver_for(settings).keep_paused(queues, stored_topic(settings, CONTROL_STATE), publisher_options(settings))
        except GreenworkerError as exc:
            logger.warning("Cannot keep the queues of paused tasks in use; retrying: %s", exc)

    def _empty_side_queues(self, sides: list[SideQueue]) -> bool:
        """Return whether any of them had messages. Raise BrokerError or StateFolderError."""
        found = False
        for side, moved in self._side_queues.drain(sides, self._may_return):
            found = True
            if moved:
                logger.info("Tasks %s: %d waiting message(s) moved back to queue %s", side.task, moved, side.origin)
        return found

    def _may_return(self, side: SideQueue) -> bool:
        return not self._thread.stopping and side in self._unused_side_queues()

    def _unused_side_queues(self) -> list[SideQueue]:
        queues, lifted = list(self._side_queues.origins), self._subjects(RUNNING, active=False)
        sides = [paused_queue(queue, each) for each in self._subjects(PAUSE, active=False) for queue in queues]
        removed = (self._limits.removed_side_queue(task, queue) for task in lifted for queue in queues)
        return [*sides, *filter(None, removed)]
