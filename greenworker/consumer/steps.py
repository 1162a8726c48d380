"""The consumer's steps in boot order. They restart with each connection.

Steps that only delegate are defined here. Each of the others has its own file.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any, ClassVar

from greenworker.bootsteps import ConsumerStep
from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.listener import Subscription
from greenworker.consumer.actor import Agent
from greenworker.consumer.connection import ConnectionStep
from greenworker.consumer.consumer import Consumer
from greenworker.consumer.control import ControlStep
from greenworker.consumer.evloop import Evloop
from greenworker.consumer.handlers import make_strategy
from greenworker.consumer.heart import Heart
from greenworker.consumer.mingle import Mingle
from greenworker.consumer.queues import bind_delays, needs_delays

logger = logging.getLogger(__name__)


class Revokes(ConsumerStep[Consumer]):
    """Loads revoked tasks and paused queues after every connect, in case broadcasts were missed."""

    name: ClassVar[str] = "revokes"
    requires: ClassVar[tuple[str, ...]] = ("control",)

    def start(self, consumer: Consumer) -> None:
        consumer.sync_control_state()


class EventsStep(ConsumerStep[Consumer]):
    """Runs ``consumer.parts.events``, which publishes worker and task events to monitors and other nodes.

    Events that occur while disconnected are sent on the next connection.
    """

    name: ClassVar[str] = "events"
    requires: ClassVar[tuple[str, ...]] = ("connection",)

    def start(self, consumer: Consumer) -> None:
        consumer.parts.events.start()

    def stop(self, consumer: Consumer) -> None:
        if consumer.closing.is_set():
            consumer.parts.events.stop()

    def info(self, consumer: Consumer) -> Mapping[str, Any]:
        events = consumer.parts.events
        return {"task_events": events.task_events, "dropped": events.dropped}


class Tasks(ConsumerStep[Consumer]):
    """Declares the queues and starts consuming. No task runs until all steps have started."""

    name: ClassVar[str] = "tasks"
    requires: ClassVar[tuple[str, ...]] = ("connection", "revokes", "mingle")

    def start(self, consumer: Consumer) -> None:
        parts = consumer.parts
        for task in parts.app.tasks.values():
            parts.task_limits.enforce(task)
            consumer.intake.strategies[task.name] = make_strategy(task, parts.services, consumer)
        parts.services.middleware.refresh()
        assert consumer.source is not None
        consumer.source.start(consumer.queues.begin(), consumer.prefetch.begin())

    def close(self, consumer: Consumer) -> None:
        if consumer.source is not None:
            try:
                consumer.source.stop()
            except ConnectionLostError as exc:
                logger.debug(
                    "Connection already lost when canceling the consumers: %s", exc
                )  # the loop notices on its next iteration

    def info(self, consumer: Consumer) -> Mapping[str, Any]:
        return {
            "queues": list(consumer.queues.names),
            "prefetch_count": consumer.prefetch.target(),
            "paused": consumer.queues.paused,
            "quiet": consumer.queues.quiet or consumer.closing.is_set(),
        }


class DelayedDelivery(ConsumerStep[Consumer]):
    """Binds quorum queues to the delay exchanges, so that they receive ETA tasks from Celery clients."""

    name: ClassVar[str] = "delayed_delivery"
    requires: ClassVar[tuple[str, ...]] = ("tasks",)

    def include_if(self, consumer: Consumer) -> bool:
        return needs_delays(consumer.parts.settings.broker.url[0], consumer.parts.queues.values())

    def start(self, consumer: Consumer) -> None:
        bind_delays(consumer.source)


class Gossip(ConsumerStep[Consumer]):
    """Runs ``consumer.cluster``, which tracks live nodes through their events and takes part in elections.

    Like ControlStep, it keeps running when the task connection is lost.
    """

    name: ClassVar[str] = "gossip"
    requires: ClassVar[tuple[str, ...]] = ("events",)

    def include_if(self, consumer: Consumer) -> bool:
        return consumer.parts.settings.cluster.gossip

    def create(self, consumer: Consumer) -> None:
        consumer.listener.subscribe(Subscription(consumer.cluster.queue, consumer.cluster.on_message))

    def start(self, consumer: Consumer) -> None:
        consumer.listener.start()  # no-op if ControlStep has already started it
        consumer.cluster.start()

    def stop(self, consumer: Consumer) -> None:
        if consumer.closing.is_set():
            consumer.cluster.stop()
            consumer.listener.stop()

    def info(self, consumer: Consumer) -> Mapping[str, Any]:
        return {"nodes": consumer.cluster.members.names}


# ControlStep precedes Tasks because a node must not consume if another node has its name. Revokes comes between the two
# so that no revoke is missed: those broadcast before this node was listening are in the store. Mingle waits for the
# revokes that only other nodes know of, because Celery clients store nothing; its request went out with ControlStep.
STEPS = (ConnectionStep, ControlStep, Revokes, EventsStep, Mingle, Tasks, DelayedDelivery, Gossip, Heart, Agent, Evloop)
