"""The consumer's steps in boot order. They restart with each connection.

The control, mingle, heart and agent steps have their own files.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from greenworker.app.services import connection_options, stored_topic
from greenworker.base.clock import LogThrottle, backoff
from greenworker.bootsteps import ConsumerStep
from greenworker.broker.connection import ConnectionLostError, LoginRefusedError
from greenworker.broker.drivers import driver_class_for, make_source
from greenworker.broker.listener import Subscription
from greenworker.broker.source import Source, SourceOptions
from greenworker.broker.task_stores import CONTROL_STATE, REVOKED
from greenworker.consumer.actor import Agent
from greenworker.consumer.consumer import Consumer
from greenworker.consumer.control import ControlStep
from greenworker.consumer.handlers import make_strategy
from greenworker.consumer.heart import Heart
from greenworker.consumer.mingle import Mingle
from greenworker.consumer.queues import bind_delays, delayed_queues
from greenworker.errors import BrokerError, StateFolderError
from greenworker.settings.secrets import mask_url

logger = logging.getLogger(__name__)
MAX_WAIT = 5.0  # seconds per wait; only a safety net, because the socket or ``wake`` interrupts it


class ClosedWhileConnectingError(BrokerError):
    """The worker was stopped before it could connect."""


class ConnectionStep(ConsumerStep[Consumer]):
    """Connects to the first reachable broker and sets ``consumer.source``."""

    name: ClassVar[str] = "connection"

    def start(self, consumer: Consumer) -> None:
        consumer.source = self._connect(consumer)

    def stop(self, consumer: Consumer) -> None:
        if consumer.source is not None:
            consumer.source.close()

    def info(self, consumer: Consumer) -> Mapping[str, object]:
        broker = consumer.parts.settings.broker
        return {"broker": [mask_url(url) for url in broker.url], "blocked": consumer.parts.app.publisher.blocked}

    def _connect(self, consumer: Consumer) -> Source:
        """Try each broker URL until one connects.

        On the first start, raise errors that a retry cannot fix: a refused login or an unusable file.
        """
        broker = consumer.parts.settings.broker
        delays = backoff(broker.reconnect_delay, broker.reconnect_delay_max)
        is_first_start = consumer.blueprint.restart_count == 0
        reminder = LogThrottle(consumer.parts.services.clock)
        logged: dict[str, str] = {}  # URL -> last error logged
        while True:
            delay = next(delays)
            remind = reminder.is_due()
            for url in broker.url:
                if consumer.closing.is_set():
                    raise ClosedWhileConnectingError("stopped while connecting")
                try:
                    return self._open(consumer, url)
                except (BrokerError, StateFolderError) as exc:
                    if is_first_start and _is_permanent(exc, broker.url):
                        raise
                    is_news = logged.get(url) != str(exc)  # an outage of hours must not fill the log
                    if is_news or remind:
                        logger.error("Cannot connect to %s (retrying in %.1f s)", exc, delay)
                    logged[url] = str(exc)
            consumer.closing.wait(delay)

    @staticmethod
    def _open(consumer: Consumer, url: str) -> Source:
        parts = consumer.parts
        settings = parts.settings
        for_celery = parts.app.engine is not None
        room = None
        if settings.worker.disable_prefetch:
            room = consumer.pacing.room
        return make_source(
            url,
            connection_options(settings),
            consumer.intake.on_delivery,
            parts.make_waiter(),
            SourceOptions(
                strict_order=settings.worker.queue_order == "strict",
                by_priority=for_celery or settings.worker.queue_order == "shared",
                for_celery=for_celery,
                prefetch_bytes=consumer.prefetch.begin_bytes(),
                room=room,
                has_long_tasks=consumer.pacing.has_recipe_for_long_tasks(),
                has_failover=len(settings.broker.url) > 1,
                waits_for_queues=consumer.blueprint.restart_count > 0,
                on_deliveries_requeued=consumer.forget_deliveries,
                on_reconnect=consumer.on_source_reconnected,
                synchronous=settings.broker.synchronous,
                file_group=settings.broker.file_group,
                project=parts.app.project,
                lease_timeout=settings.broker.lease_timeout,
                visibility_timeout=settings.broker.visibility_timeout,
            ),
        )


def _is_permanent(error: Exception, urls: Sequence[str]) -> bool:
    """Return whether trying again is of no use. Where one broker refuses the login, another may still accept it."""
    if isinstance(error, LoginRefusedError):
        return len(urls) == 1
    return isinstance(error, StateFolderError)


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
        for task in (*parts.app.tasks.builtin.values(), *parts.app.tasks.values()):
            parts.task_limits.enforce(task)
            consumer.intake.strategies[task.name] = make_strategy(task, parts.services, consumer)
        parts.services.middleware.refresh()
        assert consumer.source is not None
        consumer.pacing.begin()
        if parts.handover.is_standby:
            consumer.source.check_queues(consumer.queues.specs)
        consumer.source.start(consumer.queues.begin(), consumer.prefetch.begin())

    def close(self, consumer: Consumer) -> None:
        if consumer.source is not None:
            try:
                consumer.source.stop()
            except ConnectionLostError as exc:  # the loop notices on its next iteration
                logger.debug("Connection already lost when canceling the consumers: %s", exc)

    def info(self, consumer: Consumer) -> Mapping[str, Any]:
        return {
            "queues": list(consumer.queues.names),
            "prefetch_count": consumer.prefetch.target(),
            "paused": consumer.queues.paused,
            "quiet": consumer.queues.quiet or consumer.closing.is_set(),
        }


class DelayedDelivery(ConsumerStep[Consumer]):
    """Binds the app's queues to RabbitMQ's delay exchanges, and keeps the queues of delayed tasks in use."""

    name: ClassVar[str] = "delayed_delivery"
    requires: ClassVar[tuple[str, ...]] = ("connection",)

    def include_if(self, consumer: Consumer) -> bool:
        return driver_class_for(consumer.parts.settings.broker.url[0]).has_delay_exchanges

    def create(self, consumer: Consumer) -> None:
        from greenworker.broker.amqp.keeper import QueueKeeper  # imported lazily: it needs py-amqp

        settings = consumer.parts.settings
        topics = [stored_topic(settings, topic) for topic in (REVOKED, CONTROL_STATE)]
        self._keeper = QueueKeeper(
            settings.broker.url, connection_options(settings), lambda: consumer.queues.specs, topics
        )

    def start(self, consumer: Consumer) -> None:
        bind_delays(consumer.source, delayed_queues(consumer.app, consumer.queues.specs))
        self._keeper.start()

    def stop(self, consumer: Consumer) -> None:
        self._keeper.stop()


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
        if not consumer.parts.handover.replaced:
            consumer.cluster.start()

    def stop(self, consumer: Consumer) -> None:
        if consumer.closing.is_set():
            consumer.cluster.stop()
            consumer.listener.stop()

    def info(self, consumer: Consumer) -> Mapping[str, Any]:
        return {"nodes": consumer.cluster.members.names}


class Evloop(ConsumerStep[Consumer]):
    """Installs the receive loop, which runs once all steps have started.

    There is a single implementation. It blocks in the source's waiter, which is based on gevent, eventlet, threads or
    kombu's Hub (``worker/hub``). As in Celery, it is reported as ``asynloop`` with the Hub and ``synloop`` without.
    """

    name: ClassVar[str] = "evloop"
    requires: ClassVar[tuple[str, ...]] = ("tasks",)
    last: ClassVar[bool] = True

    def start(self, consumer: Consumer) -> None:
        consumer.loop = functools.partial(receive, consumer)

    def stop(self, consumer: Consumer) -> None:
        consumer.loop = None

    def info(self, consumer: Consumer) -> Mapping[str, Any]:
        if consumer.parts.hub is None:
            return {"loop": "synloop"}
        return {"loop": "asynloop"}


def receive(consumer: Consumer) -> None:
    """Pump the source until the consumer is stopped. Raises ConnectionLostError."""
    source = consumer.source
    assert source is not None
    pool = consumer.parts.pool
    results = consumer.parts.results
    dispatcher = consumer.parts.services.dispatcher
    seen: object = None
    while not consumer.stopping.is_set():
        # The inputs to the prefetch and the set of consumed queues. They are unchanged in most iterations.
        state = pool.size, dispatcher.deferred, dispatcher.moving, results.full, not dispatcher.started
        if consumer.called or state != seen:
            seen = state
            consumer.run_calls()

        wait = consumer.pacing.update(source)
        # Only the solo pool runs its tasks here, in the loop. It may have more of them, so the loop must not sleep.
        has_run_a_job = pool.run_waiting()
        if has_run_a_job:
            wait = 0.0
        # This writes the acks, waits for the broker, and hands each message to ``Intake.on_delivery``.
        source.pump(min(wait, MAX_WAIT))
    source.flush()  # the acks of the last tasks


# ControlStep precedes Tasks because a node must not consume if another node has its name. Revokes comes between the two
# so that no revoke is missed: those broadcast before this node was listening are in the store. Mingle waits for the
# revokes that only other nodes know of, because Celery clients store nothing; its request went out with ControlStep.
# DelayedDelivery precedes Celery's worker_ready, which is sent just before Tasks and whose receivers may delay a task.
STEPS = (ConnectionStep, ControlStep, Revokes, EventsStep, Mingle, DelayedDelivery, Tasks, Gossip, Heart, Agent, Evloop)
