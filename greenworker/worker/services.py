"""The Execution blueprint: the steps that start and stop the services of ``worker/execution``.

It starts before the consumer connects, and stops after it. Users cannot name these steps or add their own.

Rule: a step ``requires`` whatever its service still uses while it stops, which therefore stops later.
"""

from __future__ import annotations

from greenworker.bootsteps import StartStopStep, Step
from greenworker.worker.execution import Execution


class AppStep(Step[Execution]):
    """The app's publishers and stores, which open on demand, and their use from native threads."""

    name = "app"

    def stop(self, parent: Execution) -> None:
        # An abandoned task may still wait for the broker to take its next step. A closed publisher would fail that
        # step, and call the errbacks of a success. The exit of the process closes the connections then.
        if not parent.has_unfinished_tasks:
            parent.app.close()
        parent.hub_calls.close()


class CrashRecordsStep(Step[Execution]):
    """The records from which other workers learn which tasks were running at a crash."""

    name = "crash_records"

    def stop(self, parent: Execution) -> None:
        parent.poison_detector.close()
        parent.early_acks.close()


class EventsStep(Step[Execution]):
    """Flushes the events. The consumer's step does not if the consumer has stopped while disconnected."""

    name = "events"

    def stop(self, parent: Execution) -> None:
        parent.events.stop()
        parent.broadcasts.close()


class FailedTasksStep(StartStopStep[Execution]):
    """Stores failed tasks. Its thread starts with the first one."""

    name = "failed_tasks"

    def create(self, parent: Execution) -> object:
        return parent.failure_keeper

    def start(self, parent: Execution) -> None:
        """Do nothing."""


class CostsStep(StartStopStep[Execution]):
    """Times the switches between tasks."""

    name = "costs"

    def create(self, parent: Execution) -> object:
        return parent.costs


class HistoryStep(StartStopStep[Execution]):
    """Stores the finished runs, with ``[task] history``."""

    name = "history"

    def create(self, parent: Execution) -> object:
        return parent.history_writer


class ResultsStep(StartStopStep[Execution]):
    """The result writer. A stored result lets its task's settlement go on."""

    name = "results"
    requires = (AppStep, CrashRecordsStep, EventsStep, FailedTasksStep, HistoryStep)

    def create(self, parent: Execution) -> object:
        return parent.results


class ParkedTasksStep(StartStopStep[Execution]):
    """Looks after a Celery project's parked tasks. It stops after the side queues, which park them."""

    name = "parked_tasks"

    def create(self, parent: Execution) -> object:
        return parent.parked_tasks


class LimitsStep(StartStopStep[Execution]):
    """The limit store's client, its gates, and the side queues. It stores the failure of a task that cannot move."""

    name = "limits"
    requires = (AppStep, ResultsStep, ParkedTasksStep)

    def create(self, parent: Execution) -> object:
        return parent.limits


class ReplacerStep(StartStopStep[Execution]):
    """Publishes retries, links and dead letters. It stores the failure of any that cannot be sent."""

    name = "replacer"
    requires = (ResultsStep, LimitsStep)

    def create(self, parent: Execution) -> object:
        return parent.replacer


class TaskControlsStep(StartStopStep[Execution]):
    """Applies the limits and pauses that remote control has set."""

    name = "task_controls"
    requires = (LimitsStep, ReplacerStep)

    def create(self, parent: Execution) -> object:
        return parent.task_controls

    def start(self, parent: Execution) -> None:
        parent.task_limits.apply()
        super().start(parent)


class HostLimitsStep(StartStopStep[Execution]):
    """Makes calls wait for their turn, with ``[host PATTERN]``."""

    name = "host_limits"

    def create(self, parent: Execution) -> object:
        return parent.host_limits


class CoroutinesStep(Step[Execution]):
    """The asyncio loop, which starts on demand. Its coroutines may still send tasks and read results."""

    name = "coroutines"
    requires = (AppStep, ResultsStep)

    def stop(self, parent: Execution) -> None:
        parent.coroutines.stop()


class ChildrenStep(StartStopStep[Execution]):
    """The child processes. The tasks of those that it kills are settled."""

    name = "children"
    requires = (ReplacerStep, CostsStep, HostLimitsStep)

    def create(self, parent: Execution) -> object:
        return parent.children


SERVICE_STEPS = (
    AppStep,
    CrashRecordsStep,
    EventsStep,
    FailedTasksStep,
    CostsStep,
    HistoryStep,
    ResultsStep,
    ParkedTasksStep,
    LimitsStep,
    ReplacerStep,
    TaskControlsStep,
    HostLimitsStep,
    CoroutinesStep,
    ChildrenStep,
)
