"""Divides worker_ready and worker_shutdown between a worker's template and the processes that it forks.

The receivers that are connected before the fork run once, in the template, as they do in prefork's parent. One that
turns out to need a consumer runs in each process instead, like those that are connected after the fork.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Any

from celery import signals
from celery.utils.dispatch import Signal

from greenworker.celery_compat.worker_facades import Facade, WorkerFacade
from greenworker.service.template_link import ParentDuties


class NeedsNode(BaseException):
    """Ends a receiver that uses what only a process with a consumer has. The receiver must not catch it."""


class ParentFacade(Facade):
    """Has the attributes of a consumer or a worker that exist in the template too."""

    def __init__(self, worker: WorkerFacade, **more: Any) -> None:
        self.app = worker.app
        self.hostname = worker.hostname
        self.pid = worker.pid
        self.timer = worker.timer
        self.prefetch_multiplier = worker.prefetch_multiplier
        self.receiving: threading.Thread | None = threading.current_thread()
        vars(self).update(more)

    def __getattr__(self, name: str) -> Any:
        if self.receiving is threading.current_thread() and not name.startswith("__"):
            raise NeedsNode(name)
        return super().__getattr__(name)

    def __repr__(self) -> str:
        return f"<{self.hostname} (greenworker)>"


class ParentSignals(ParentDuties):
    """Create it just before the template begins to fork. It takes the receivers off the two signals."""

    def __init__(self, worker: WorkerFacade) -> None:
        self._worker = worker
        self._ready = _take_receivers(signals.worker_ready)
        self._shutdown = _take_receivers(signals.worker_shutdown)

    def ready(self) -> list[int]:
        """Send worker_ready, and return the positions of the receivers that each process must call."""
        worker = self._worker
        controller = ParentFacade(worker, concurrency=worker.concurrency, options=worker.options)
        connect: Callable[..., Any] = worker.app.connection_for_read
        consumer = ParentFacade(
            worker,
            controller=controller,
            connection=connect(),
            connection_for_read=connect,
            connection_for_write=connect,
        )
        left = []
        for position, receiver in enumerate(self._ready):
            try:
                _send(signals.worker_ready, [receiver], consumer)
            except NeedsNode:
                left.append(position)
        consumer.receiving = controller.receiving = None
        return left

    def shutdown(self) -> None:
        _send(signals.worker_shutdown, [*self._shutdown, *signals.worker_shutdown.receivers], self._worker)

    def ready_in_fork(self, consumer: Any, positions: Sequence[int] | None) -> None:
        """Send worker_ready to the receivers that the template has left, and to this process's own."""
        _send(signals.worker_ready, [self._ready[position] for position in positions or ()], consumer)
        signals.worker_ready.send(sender=consumer)


def left_to_forks(celery: Any) -> list[str]:
    """Describe the project's code that prefork runs in its parent, and that commonly feeds a probe."""
    steps = [*celery.steps["worker"], *celery.steps["consumer"]]
    found = sorted(f"the boot step {getattr(step, 'name', step)}" for step in steps)
    if signals.heartbeat_sent.receivers:
        found.append("the receivers of heartbeat_sent")
    return found


def _take_receivers(signal: Any) -> list[Any]:
    receivers = list(signal.receivers)
    signal.receivers.clear()
    return receivers


def _send(signal: Any, receivers: list[Any], sender: Any) -> None:
    """Send ``signal`` to some receivers only, with Celery's own handling of weak references and errors."""
    some: Any = Signal(name=signal.name)
    some.receivers = receivers
    some.send(sender=sender)
