"""The senders of Celery's signals, which are also what remote-control commands and boot steps of a project get to see.

They stand for Celery's Worker and Consumer. They have what receivers in public projects look at, as far as it is true
here. Everything else raises an AttributeError that says so, so ``hasattr`` and ``getattr`` with a default work.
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

from celery.worker import state

from greenworker.bridge.client import CeleryClient
from greenworker.consumer.consumer import Consumer
from greenworker.control.command_table import COMMANDS
from greenworker.settings.model import Settings
from greenworker.worker.timer import UserCall, UserTimer

if TYPE_CHECKING:
    from greenworker.worker.controller import WorkController

logger = logging.getLogger(__name__)


class StandIn:
    """Stands for an object of Celery's worker."""

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"{type(self).__name__}: greenworker has no {name!r} here. This object stands for one of Celery's worker, "
            "and has only a part of it; getattr with a default works with both"
        )


class SentPool(StandIn):
    """Stands for Celery's TaskPool."""

    is_green = True

    def __init__(self, controller: WorkController) -> None:
        self._controller = controller

    @property
    def limit(self) -> int:
        """How many tasks may run at once."""
        return self._controller.pool.size

    num_processes = limit

    def grow(self, n: int = 1) -> None:
        """Add slots."""
        self._controller.pool_size.grow(n)

    def shrink(self, n: int = 1) -> None:
        """Take slots away."""
        self._controller.pool_size.shrink(n)


class SentHub(StandIn):
    """Stands for the part of kombu's Hub that calls later what it is given."""

    def __init__(self, timer: UserTimer) -> None:
        self.timer = timer

    def call_later(self, delay: float, callback: Callable[..., Any], *args: Any) -> UserCall:
        """Call ``callback`` once, in ``delay`` seconds."""
        return self.timer.call_after(delay, callback, args)

    def call_repeatedly(self, delay: float, callback: Callable[..., Any], *args: Any) -> UserCall:
        """Call ``callback`` every ``delay`` seconds."""
        return self.timer.call_repeatedly(delay, callback, args)


class SentWorker(StandIn):
    """Stands for Celery's Worker. As there, ``pool`` is None until the worker has started."""

    pool: SentPool | None = None
    state = state  # the module
    pidfile = logfile = exitcode = None
    pool_cls = "celery.concurrency.gevent:TaskPool"  # Django's fixup asks whether it is prefork

    def __init__(self, app: CeleryClient, hostname: str, settings: Settings) -> None:
        self.app = app.celery
        self.hostname = hostname
        self.pid = os.getpid()
        self.startup_time = datetime.now(UTC)
        self.timer = UserTimer()
        self.hub = SentHub(self.timer)
        self.options: dict[str, Any] = {}
        self.steps: list[Any] = []  # the project's boot steps add themselves
        self._app = app
        self._stepped: SteppedConsumer | None = None
        self._controller: Any = None  # a WorkController, from worker_process_init on
        self.use(settings)

    def use(self, settings: Settings) -> None:
        """These settings are in force now."""
        self.concurrency = settings.worker.slots.maximum
        self.loglevel = logging.getLevelNamesMapping()[settings.log.level]
        self.prefetch_multiplier = settings.worker.prefetch_multiplier
        self.task_events = settings.events.tasks

    def start(self, controller: WorkController) -> None:
        """The worker has its parts now."""
        self._controller = controller
        self.pool = SentPool(controller)

    @functools.cached_property
    def consumer(self) -> SentConsumer:
        """The consumer. Before the worker has one, this raises an AttributeError, as with Celery."""
        return SentConsumer(self, self._controller.consumer, self._app)

    def consumer_for_steps(self, consumer: Consumer) -> SentConsumer:
        """What boot steps of the project see of ``consumer``."""
        if self._stepped is None:
            self._stepped = SteppedConsumer(self, consumer, self._app)
        return self._stepped

    def stats(self) -> Mapping[str, Any]:
        """What ``inspect stats`` answers."""
        answer: Mapping[str, Any] = COMMANDS["stats"].run(self._controller.consumer.node, {})
        return answer

    def info(self) -> Mapping[str, Any]:
        """The part of ``stats`` that Celery's Worker has under this name."""
        return {name: value for name, value in self.stats().items() if name in {"total", "pid", "clock", "uptime"}}

    def stop(self, in_sighandler: bool = False, exitcode: int | None = None) -> None:
        """Begin a warm shutdown; does not wait."""
        signal.raise_signal(signal.SIGTERM)

    def terminate(self, in_sighandler: bool = False) -> None:
        """Begin a cold shutdown; does not wait."""
        signal.raise_signal(signal.SIGQUIT)

    def __str__(self) -> str:
        return self.hostname

    def __repr__(self) -> str:
        return f"<Worker: {self.hostname} (greenworker)>"


class SentEvents(StandIn):
    """Stands for Celery's EventDispatcher."""

    enabled = True

    def __init__(self, consumer: Consumer) -> None:
        self._events = consumer.parts.events
        self.hostname = consumer.parts.hostname

    def send(self, type: str, blind: bool = False, retry: bool = False, **fields: Any) -> None:
        """Send an event, soon. ``blind`` and ``retry`` are Celery's, and ignored."""
        self._events.send(type, fields)


class TaskConsumer(StandIn):
    """Stands for the kombu.Consumer of tasks."""

    def __init__(self, consumer: Consumer, celery: Any) -> None:
        self._consumer = consumer
        self._celery = celery

    @property
    def queues(self) -> list[Any]:
        """The kombu.Queue of each queue that is consumed."""
        return [self._celery.amqp.queues[name] for name in self._consumer.queues.names]

    def qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        """Does nothing: greenworker adapts its prefetch by itself, to each kind of queue."""

    def consuming_from(self, queue: Any) -> bool:
        """Whether the queue, or the one of this name, is consumed."""
        return getattr(queue, "name", queue) in self._consumer.queues.names


class SentConsumer(StandIn):
    """Stands for Celery's Consumer."""

    hub = None

    def __init__(self, worker: SentWorker, consumer: Consumer, app: CeleryClient) -> None:
        self.controller = worker
        self.steps: list[Any] = []  # the project's boot steps add themselves
        self.app, self.hostname, self.pid = worker.app, worker.hostname, worker.pid
        self.pool, self.timer = worker.pool, worker.timer
        self.prefetch_multiplier = worker.prefetch_multiplier
        self.initial_prefetch_count = int(worker.concurrency * worker.prefetch_multiplier)
        self.event_dispatcher = SentEvents(consumer)
        self.task_consumer = TaskConsumer(consumer, worker.app)
        self._app = app
        self._consumer = consumer

    @functools.cached_property
    def connection(self) -> Any:
        """A kombu.Connection for the project alone, since greenworker's own loop must be the only one to use its."""
        return self.app.connection_for_read()

    def connection_for_read(self, heartbeat: float | None = None) -> Any:
        """A new connection."""
        return self.app.connection_for_read(heartbeat=heartbeat)

    connection_for_write = connection_for_read

    def add_task_queue(
        self, queue: str, exchange: Any = None, exchange_type: str | None = None, **options: Any
    ) -> None:
        """Consume one more queue, soon."""
        queues = self.app.amqp.queues
        if queue not in queues:
            queues.select_add(queue, exchange=exchange or queue, exchange_type=exchange_type or "direct", **options)
        self._consumer.add_queue(self._app.queue_spec(queue)).add_done_callback(functools.partial(_tell, queue))

    def cancel_task_queue(self, queue: str) -> None:
        """Stop consuming a queue, soon."""
        self.app.amqp.queues.deselect(queue)
        self._consumer.cancel_queue(queue)

    def call_soon(self, p: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        """Call ``p`` in the consumer's loop, where it must not wait."""
        self._consumer.call_soon(functools.partial(p, *args, **kwargs))

    def __repr__(self) -> str:
        return f"<Consumer: {self.hostname} (greenworker)>"


class SteppedConsumer(SentConsumer):
    """The one that boot steps see."""

    @property
    def connection(self) -> Any:
        """See consumer/custom_consumers."""
        return self._consumer.connection


def _tell(queue: str, added: Future[None]) -> None:
    if exc := added.exception(timeout=0):
        logger.error("Queue %s, which the project has added, is not consumed: %s", queue, exc)


class Heart(StandIn):
    """The sender of heartbeat_sent."""

    def __init__(self, consumer: SentConsumer, interval: float) -> None:
        self.timer, self.eventer = consumer.timer, consumer.event_dispatcher
        self.interval = interval
