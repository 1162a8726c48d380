"""The consumer step: builds the consumer and its services from what the earlier steps created."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.bootsteps import Step
from greenworker.consumer.consumer import Consumer
from greenworker.consumer.control import ConsumerNode
from greenworker.consumer.parts import WorkerParts
from greenworker.consumer.steps import STEPS
from greenworker.worker.execution import Execution
from greenworker.worker.hub import waiter_factory

if TYPE_CHECKING:
    from collections.abc import Mapping

    from greenworker.worker.controller import WorkController


class ConsumerBootStep(Step["WorkController"]):
    """Provides ``worker.consumer``, which owns the Consumer blueprint and runs once all worker steps have started."""

    name: ClassVar[str] = "consumer"
    requires: ClassVar[tuple[str, ...]] = ("timer", "hub", "queues", "pool", "state_db")

    def create(self, parent: WorkController) -> None:
        self._execution = Execution(parent)
        parent.running = self._execution.running
        parent.dispatcher = self._execution.tasks.dispatcher
        parent.blame = self._execution.blame
        parent.recover = self._execution.recover

        def on_ready(consumer: Consumer) -> None:
            self._execution.connected()
            parent.on_ready(consumer)

        parent.consumer = Consumer(
            worker_parts(parent, self._execution),
            STEPS,
            make_node=ConsumerNode,
            user_steps=parent.consumer_steps,
            on_ready=on_ready,
        )

    def start(self, parent: WorkController) -> None:
        self._execution.start()

    def close(self, parent: WorkController) -> None:
        parent.consumer.close()

    def stop(self, parent: WorkController) -> None:
        parent.consumer.stop()
        parent.consumer.shared_revokes.finish()
        self._execution.stop()

    def info(self, parent: WorkController) -> Mapping[str, Any]:
        return parent.consumer.blueprint.info(parent.consumer)


def worker_parts(worker: WorkController, execution: Execution) -> WorkerParts:
    """Return the parts of the worker that the consumer may use."""
    return WorkerParts(
        app=worker.app,
        settings=worker.settings,
        hostname=worker.hostname,
        worker=worker,
        timer=worker.timer,
        hub=worker.hub,
        make_waiter=waiter_factory(worker.backend, worker.hub),
        pool=worker.pool,
        pool_size=worker.pool_size,
        loop_watch=worker.loop_watch,
        prefetch_bytes=worker.prefetch_bytes,
        queues=worker.queues,
        services=execution.tasks,
        results=execution.results,
        revocations=worker.revocations,
        paused_queues=worker.paused_queues,
        changed_at=worker.changed_at,
        task_limits=execution.task_limits,
        logical_clock=worker.logical_clock,
        broadcasts=execution.broadcasts,
        events=execution.events,
    )
