"""Facades for Celery's Worker and Consumer: the senders of its signals, also passed to a project's commands and steps.

They provide the attributes that receivers in public projects use, where those are meaningful here. Any other attribute
raises an explanatory AttributeError, so ``hasattr`` and ``getattr`` with a default work.
"""

from __future__ import annotations

import functools
import logging
import os
import signal
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from celery.concurrency import ALIASES
from celery.worker import state
from kombu.common import PREFETCH_COUNT_MAX

from greenworker.broker.drivers import driver_class_for
from greenworker.celery_compat.client import CeleryClient
from greenworker.celery_compat.options import worker_options
from greenworker.consumer.consumer import Consumer
from greenworker.control.command_table import COMMANDS
from greenworker.settings.baseline import PATCHED_POOLS
from greenworker.settings.model import Settings
from greenworker.settings.worker import POOLS
from greenworker.worker.timer import UserCall, UserTimer

if TYPE_CHECKING:
    from greenworker.worker.controller import WorkController

logger = logging.getLogger(__name__)


class Facade:
    """Base class for partial imitations of the objects in Celery's worker."""

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"{type(self).__name__}: greenworker has no {name!r} here. This object implements only part of its Celery "
            "counterpart; use getattr with a default to support both workers"
        )


class PoolFacade(Facade):
    """A facade for Celery's TaskPool."""

    is_green = True

    def __init__(self, controller: WorkController) -> None:
        self._controller = controller

    @property
    def limit(self) -> int:
        """The maximum number of concurrent tasks."""
        return self._controller.pool.size

    num_processes = limit

    def grow(self, n: int = 1) -> None:
        """Add slots."""
        self._controller.pool_size.grow(n)

    def shrink(self, n: int = 1) -> None:
        """Remove slots."""
        self._controller.pool_size.shrink(n)


class HubFacade(Facade):
    """A facade for the timer methods of kombu's Hub. Its others are those of ``kombu_hub``, if the worker has one."""

    def __init__(self, timer: UserTimer) -> None:
        self.timer = timer
        self.kombu_hub: Any = None

    def __getattr__(self, name: str) -> Any:
        if self.kombu_hub is None:
            return super().__getattr__(name)
        return getattr(self.kombu_hub, name)

    def call_later(self, delay: float, callback: Callable[..., Any], *args: Any) -> UserCall:
        """Call ``callback`` once, in ``delay`` seconds."""
        return self.timer.call_after(delay, callback, args)

    def call_repeatedly(self, delay: float, callback: Callable[..., Any], *args: Any) -> UserCall:
        """Call ``callback`` every ``delay`` seconds."""
        return self.timer.call_repeatedly(delay, callback, args)

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> UserCall:
        """Call ``callback`` once, without a delay."""
        return self.timer.call_after(0, callback, args)


class WorkerFacade(Facade):
    """A facade for Celery's Worker. As in Celery, ``pool`` is None until the worker has started."""

    pool: PoolFacade | None = None
    state = state  # the module
    pidfile = logfile = exitcode = None
    pool_cls = "celery.concurrency.gevent:TaskPool"  # Django's fixup checks whether this is prefork

    def __init__(self, app: CeleryClient, hostname: str, settings: Settings) -> None:
        self.app = app.celery
        self.hostname = hostname
        self.pid = os.getpid()
        self.startup_time = datetime.now(UTC)
        self.timer = UserTimer()
        self.hub = HubFacade(self.timer)
        self.options = {**worker_options(settings), **app.user_options}
        self.steps: list[Any] = []  # the project's boot steps add themselves
        self._app = app
        self._step_consumer: StepConsumerFacade | None = None
        self._controller: Any = None  # the WorkController; set just before worker_process_init
        self.use(settings)

    def use(self, settings: Settings) -> None:
        """Update the attributes that mirror ``settings``."""
        self.concurrency = settings.worker.slots.maximum
        self.loglevel = logging.getLevelNamesMapping()[settings.log.root_level]
        self.prefetch_multiplier = settings.worker.prefetch_multiplier
        self.task_events = settings.events.tasks
        has_async_transport = driver_class_for(settings.broker.url[0]).has_hub
        self.use_eventloop = has_async_transport and settings.celery_pool not in PATCHED_POOLS  # in Celery's worker
        if settings.celery_pool in POOLS:
            self.pool_cls = ALIASES[settings.celery_pool]

    def after_fork(self, hostname: str) -> None:
        """Become the node ``hostname``."""
        self.hostname = hostname
        self.pid = os.getpid()

    def start(self, controller: WorkController) -> None:
        """Attach the controller once the worker's components exist."""
        self._controller = controller
        self.pool = PoolFacade(controller)

    def hub_with(self, timer: UserTimer) -> HubFacade:
        """Return a hub for a boot step, which schedules its calls on ``timer``."""
        hub = HubFacade(timer)
        hub.kombu_hub = self._controller.hub
        return hub

    @functools.cached_property
    def consumer(self) -> ConsumerFacade:
        """The consumer. As in Celery, this raises AttributeError until the worker has one."""
        return ConsumerFacade(self, self._controller.consumer, self._app)

    def consumer_for_steps(self, consumer: Consumer) -> ConsumerFacade:
        """Return the facade for ``consumer`` that the project's boot steps see."""
        if self._step_consumer is None:
            self._step_consumer = StepConsumerFacade(self, consumer, self._app)
        return self._step_consumer

    def stats(self) -> Mapping[str, Any]:
        """Return the reply to ``inspect stats``."""
        reply: Mapping[str, Any] = COMMANDS["stats"].run(self._controller.consumer.node, {})
        return reply

    def info(self) -> Mapping[str, Any]:
        """Return the subset of ``stats`` that Celery's ``Worker.info`` returns."""
        return {name: value for name, value in self.stats().items() if name in {"total", "pid", "clock", "uptime"}}

    def stop(self, in_sighandler: bool = False, exitcode: int | None = None) -> None:
        """Start a warm shutdown without waiting for it."""
        if self._controller is not None and self._controller.term_is_cold:
            self._controller.end()
        else:
            signal.raise_signal(signal.SIGTERM)

    def terminate(self, in_sighandler: bool = False) -> None:
        """Start a cold shutdown without waiting for it."""
        signal.raise_signal(signal.SIGQUIT)

    def __str__(self) -> str:
        return self.hostname

    def __repr__(self) -> str:
        return f"<Worker: {self.hostname} (greenworker)>"


class EventDispatcherFacade(Facade):
    """A facade for Celery's EventDispatcher."""

    enabled = True

    def __init__(self, consumer: Consumer) -> None:
        self._events = consumer.parts.events
        self.hostname = consumer.parts.hostname

    def send(self, type: str, blind: bool = False, retry: bool = False, **fields: Any) -> None:
        """Queue an event for sending. ``blind`` and ``retry`` are accepted for compatibility and ignored."""
        self._events.send(type, fields)


class TaskConsumerFacade(Facade):
    """A facade for the kombu.Consumer that receives tasks."""

    def __init__(self, consumer: Consumer, celery: Any) -> None:
        self._consumer = consumer
        self._celery = celery

    @property
    def queues(self) -> list[Any]:
        """The consumed queues, as kombu.Queue objects."""
        return [self._celery.amqp.queues[name] for name in self._consumer.queues.names]

    def qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        """Do nothing: greenworker manages the prefetch itself, according to the queue type."""

    def consuming_from(self, queue: Any) -> bool:
        """Return whether a queue, given as an object or by name, is consumed."""
        return getattr(queue, "name", queue) in self._consumer.queues.names


class QosFacade(Facade):
    """A facade for kombu's QoS. As in Celery, a change lasts until the connection is lost."""

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer

    @property
    def value(self) -> int:
        """The prefetch count, without the headroom for messages that need no slot."""
        prefetch = self._consumer.prefetch
        return max(1, prefetch.base + prefetch.adjustment)

    @value.setter
    def value(self, count: int) -> None:
        self.set(count)

    prev = value

    def set(self, pcount: int) -> int:
        """Set the prefetch count and return it. 0, which is unlimited in Celery, means the maximum."""
        prefetch = self._consumer.prefetch
        prefetch.adjustment = min(pcount or PREFETCH_COUNT_MAX, PREFETCH_COUNT_MAX) - prefetch.base
        prefetch.is_fixed = True  # like a multiplier
        self._consumer.wake()
        return self.value

    def increment_eventually(self, n: int = 1) -> int:
        """Raise the prefetch count and return it."""
        return self.set(self.value + max(n, 0))

    def decrement_eventually(self, n: int = 1) -> int:
        """Lower the prefetch count, but not below 1, and return it."""
        return self.set(max(1, self.value - n))

    def update(self) -> int:
        """Return the prefetch count. The consumer loop applies changes by itself."""
        return self.value


class ConsumerFacade(Facade):
    """A facade for Celery's Consumer."""

    hub: HubFacade | None = None

    def __init__(self, worker: WorkerFacade, consumer: Consumer, app: CeleryClient) -> None:
        self.controller = worker
        if worker.use_eventloop:
            self.hub = worker.hub_with(worker.timer)
        self.steps: list[Any] = []  # the project's boot steps add themselves
        self.app, self.hostname, self.pid = worker.app, worker.hostname, worker.pid
        self.pool, self.timer = worker.pool, worker.timer
        self.prefetch_multiplier = worker.prefetch_multiplier
        self.initial_prefetch_count = int(worker.concurrency * worker.prefetch_multiplier)
        self.event_dispatcher = EventDispatcherFacade(consumer)
        self.task_consumer = TaskConsumerFacade(consumer, worker.app)
        self.qos = QosFacade(consumer)
        self._app = app
        self._consumer = consumer

    @functools.cached_property
    def connection(self) -> Any:
        """A separate kombu.Connection for the project, because only the consumer's loop may use the worker's own."""
        return self.app.connection_for_read()

    def connection_for_read(self, heartbeat: float | None = None) -> Any:
        """Return a new connection."""
        return self.app.connection_for_read(heartbeat=heartbeat)

    connection_for_write = connection_for_read

    def add_task_queue(
        self, queue: str, exchange: Any = None, exchange_type: str | None = None, **options: Any
    ) -> None:
        """Schedule adding a queue to consume."""
        queues = self.app.amqp.queues
        if queue not in queues:
            queues.select_add(queue, exchange=exchange or queue, exchange_type=exchange_type or "direct", **options)
        self._consumer.add_queue(self._app.queue_spec(queue)).add_done_callback(
            functools.partial(_log_add_failure, queue)
        )

    def cancel_task_queue(self, queue: str) -> None:
        """Schedule canceling a queue."""
        self.app.amqp.queues.deselect(queue)
        self._consumer.cancel_queue(queue)

    def call_soon(self, p: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        """Call ``p`` in the consumer's loop. It must not block."""
        self._consumer.call_soon(functools.partial(p, *args, **kwargs))

    def __repr__(self) -> str:
        return f"<Consumer: {self.hostname} (greenworker)>"


class StepConsumerFacade(ConsumerFacade):
    """The consumer facade that boot steps see."""

    @property
    def connection(self) -> Any:
        """The connection shared by boot steps (see consumer/custom_consumers)."""
        return self._consumer.connection


def _log_add_failure(queue: str, added: Future[None]) -> None:
    if exc := added.exception(timeout=0):
        logger.error("Cannot consume queue %s, which the project added: %s", queue, exc)


class HeartFacade(Facade):
    """The sender of heartbeat_sent."""

    def __init__(self, consumer: ConsumerFacade, interval: float) -> None:
        self.timer, self.eventer = consumer.timer, consumer.event_dispatcher
        self.interval = interval
