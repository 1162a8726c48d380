"""The worker's boot steps, in order. Each starts once. All but the two defined here have a file of their own."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.app.app import App
from greenworker.app.periodic import OtherSchedulerError
from greenworker.bootsteps import StartStopStep, Step
from greenworker.bootsteps.order import load_user_steps, order_steps
from greenworker.broker.delivery import QueueSpec
from greenworker.consumer.steps import STEPS as CONSUMER_STEPS
from greenworker.errors import SettingsError
from greenworker.settings import Settings
from greenworker.worker.autoreload import Autoreload
from greenworker.worker.autoscale import Autoscale
from greenworker.worker.consumer import ConsumerBootStep
from greenworker.worker.controller import WorkController
from greenworker.worker.hub import HubStep
from greenworker.worker.pool import PoolStep
from greenworker.worker.state_db import StateDB
from greenworker.worker.timer import TimerStep

if TYPE_CHECKING:
    from greenworker.beat.scheduler import Scheduler

logger = logging.getLogger(__name__)


def consumed_queues(app: App, settings: Settings) -> dict[str, QueueSpec]:
    """Return ``[worker] queues`` minus the excluded ones, in order. Raise SettingsError if none remain."""
    wanted = settings.worker.consumed_queues
    if not wanted:
        raise SettingsError(
            [
                f"[worker] queues: expected at least one queue, got {', '.join(settings.worker.queues) or 'none'} "
                f"excluding {', '.join(settings.worker.exclude_queues) or 'nothing'}"
            ]
        )
    return {name: app.queue_spec(name) for name in wanted}


class QueuesStep(Step[WorkController]):
    """Resolves the queues to consume, as ``worker.queues``."""

    name: ClassVar[str] = "queues"

    def create(self, parent: WorkController) -> None:
        parent.queues = consumed_queues(parent.app, parent.settings)

    def info(self, parent: WorkController) -> Mapping[str, Any]:
        return {name: queue.type for name, queue in parent.queues.items()}


class Beat(StartStopStep[WorkController]):
    """Sends periodic tasks when ``-B`` or ``[beat] enabled`` is set, unless the project has its own scheduler."""

    name: ClassVar[str] = "beat"
    service: Scheduler

    def include_if(self, parent: WorkController) -> bool:
        return parent.settings.beat.enabled and _can_send(parent.app)

    def make(self, parent: WorkController) -> Scheduler:
        from greenworker.beat.scheduler import Scheduler, beat_store  # lazy: few workers run beat

        return Scheduler(parent.app, beat_store(parent.app, create=True), parent.clock)

    def info(self, parent: WorkController) -> Mapping[str, Any]:
        return {"sends": bool(self.service.leads), "tasks": len(self.service.tasks)}


def _can_send(app: App) -> bool:
    """Return True if beat can send the periodic tasks of ``app``. Otherwise log the reason."""
    try:
        list(app.periodic_tasks)
    except OtherSchedulerError as exc:
        logger.error("This worker will not send periodic tasks despite -B: %s", exc)
        return False
    return True


def check_steps(settings: Settings, app: App | None = None, more: Mapping[str, Iterable[Any]] | None = None) -> None:
    """Validate the user-defined steps without instantiating them. Raise SettingsError listing every problem.

    ``more`` maps a blueprint's section name to the steps that ``app`` has in addition to its ``steps``.
    """
    problems: list[str] = []
    blueprints = (("worker", settings.worker.steps, STEPS), ("consumer", settings.consumer.steps, CONSUMER_STEPS))
    for section, named, builtin in blueprints:
        in_code = () if app is None else app.steps[section]
        try:
            order_steps(
                section.title(), builtin, load_user_steps(section, (*named, *in_code, *(more or {}).get(section, ())))
            )
        except SettingsError as exc:
            problems += exc.problems
    if problems:
        raise SettingsError(problems)


# Each step uses what the earlier ones created. The consumer starts last and therefore stops first, so everything that
# tasks need outlives them.
STEPS = (TimerStep, HubStep, QueuesStep, PoolStep, StateDB, Autoreload, Beat, Autoscale, ConsumerBootStep)
