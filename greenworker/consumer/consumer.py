"""The consumer: connects to the broker, runs the loop that receives messages, and connects again when it has to.

Rules this file keeps:

* One greenlet (or thread) runs ``Consumer.run``, the loop. It alone uses the source, except for settlements. Others
  have the loop do things for them, by ``call_soon``.
* When the connection is lost, the loop ends and the blueprint is stopped. Running tasks go on; messages whose tasks had
  not started are forgotten, since the broker delivers them again. The next connection has a new source.
* ``close`` takes no new work, ``stop`` ends the loop. Any greenlet or thread may call them at any time; they do not
  wait.
"""

from __future__ import annotations

import functools
import gc
import itertools
import logging
import threading
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future
from typing import Any

from greenworker.app.app import App
from greenworker.app.services import connection_options, order_store, revoke_store
from greenworker.base.clock import backoff
from greenworker.bootsteps import Blueprint, Step
from greenworker.bootsteps.blueprint import StepError
from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import open_any
from greenworker.broker.events import EventDispatcher
from greenworker.broker.listener import Listener
from greenworker.broker.source import Source
from greenworker.consumer.control_state import Orders
from greenworker.consumer.custom_consumers import Visitors
from greenworker.consumer.parts import WorkerParts
from greenworker.consumer.queues import ConsumedQueues, Prefetch, bind_delays, needs_delays
from greenworker.consumer.strategy import Intake
from greenworker.control.cluster import Cluster
from greenworker.control.node import Node
from greenworker.errors import BrokerError, StateFolderError
from greenworker.execution.ledger import COME_AGAIN_TIMEOUT
from greenworker.execution.request import Request
from greenworker.execution.revocations import STORE_TIMEOUT, SharedRevokes
from greenworker.pool.base import Pool
from greenworker.protocol.control_state import Order, last_orders
from greenworker.protocol.display import bounded_repr
from greenworker.settings.checks import LONGEST_QUEUE_NAME_BYTES

logger = logging.getLogger(__name__)

DROPPED_AT_ONCE = 1_000  # messages that are deleted in one turn of the loop


class Consumer:
    """Reads one broker connection after another and hands deliveries on.

    Fixed from the start: parts, blueprint, intake, prefetch, queues, orders, shared_revokes, cluster, node, listener.
    Written by steps in the loop's greenlet: source (Connection), loop (Evloop), intake.strategies (Tasks). Written
    once, by the Agent step: agents. ``closing`` and ``stopping`` may be set by anyone, ``closed`` by the loop when it
    has closed.
    """

    def __init__(
        self,
        parts: WorkerParts,
        steps: Sequence[type[Step[Consumer]]],
        *,
        make_node: Callable[[Consumer], Node],
        user_steps: Sequence[type[Step[Any]]],
        on_ready: Callable[[Consumer], None],
    ) -> None:
        """``steps``: as in consumer/steps. ``on_ready`` is called in the loop's greenlet whenever a connection is
        consumed.
        """
        self.parts = parts
        self.blueprint: Blueprint[Consumer] = Blueprint("Consumer", steps, user_steps)
        self.source: Source | None = None
        self.intake = Intake(parts.app, parts.services)
        connect = functools.partial(open_any, parts.settings.broker.url, connection_options(parts.settings))
        self.cluster = Cluster(
            parts.hostname,
            app=parts.app,
            events=parts.events,
            logical_clock=parts.logical_clock,
            clock=parts.services.clock,
            timer=parts.timer,
            listening=lambda: self.listener.listening,
        )
        self.node = make_node(self)
        self.listener = Listener(
            connect,
            on_back=self.learn_orders,  # it may have missed a broadcast
        )
        self.visitors = Visitors(connect, parts.timer, self)
        self.loop: Callable[[], None] | None = None
        self.agents: Mapping[str, Any] = {}  # by name; see consumer/actor
        self.prefetch = Prefetch(
            parts.pool,
            parts.settings.worker.prefetch_multiplier,
            parts.settings.worker.deferred_limit,
            parts.prefetch_bytes,
        )
        self.queues = ConsumedQueues(
            parts.queues,
            lambda: parts.results.full,
            parts.paused_queues,
            strict_order=parts.settings.worker.queue_order == "strict",
            told=parts.told,
        )
        self.orders = Orders(parts.told, self._obey)
        self.shared_revokes = SharedRevokes(revoke_store(parts.settings))
        self.closing = threading.Event()
        self.closed = threading.Event()
        self.stopping = threading.Event()
        self.called = True  # whether the loop has to ``run_calls``; anyone may set it, the loop clears it
        self._calls: deque[Callable[[], None]] = deque()
        self._on_ready = on_ready
        self._forget_lost: Callable[[], None] | None = None  # written by the loop: the ledger's, of the last reconnect
        self._came_back = 0  # how often the source has connected again by itself
        self._has_consumed = False  # written by the loop; once it is True, the settings must be right
        self.blueprint.apply(self)

    # --- for boot steps, by Celery's names ----------------------------------------------------------------------

    @property
    def app(self) -> App:
        """The project's App."""
        return self.parts.app

    @property
    def reconnects(self) -> int:
        """How often the connection for tasks had to be made anew."""
        return max(0, self.blueprint.restart_count) + self._came_back

    @property
    def hostname(self) -> str:
        """The node's name."""
        return self.parts.hostname

    @property
    def controller(self) -> Any:
        """The WorkController."""
        return self.parts.worker

    @property
    def timer(self) -> Any:
        """Makes calls later: ``call_after`` and ``call_repeatedly``."""
        return self.parts.timer

    @property
    def pool(self) -> Pool:
        """The pool that tasks run in."""
        return self.parts.pool

    @property
    def event_dispatcher(self) -> EventDispatcher:
        """``send(type, fields)`` tells monitors something."""
        return self.parts.events

    @property
    def connection(self) -> Any:
        """A ``kombu.Connection`` for steps alone, to take other programs' messages: see consumer/custom_consumers.

        Raises BrokerError.
        """
        return self.visitors.connection_for(self.blueprint.starting)

    # --- for any greenlet or thread -----------------------------------------------------------------------------

    def call_soon(self, call: Callable[[], None]) -> None:
        """Run ``call`` in the loop's greenlet, at its next turn."""
        self._calls.append(call)
        self.wake()

    def revoke(self, ids: Collection[str], stamps: Collection[str] = ()) -> None:
        """Keep tasks with these ids or stamps from starting, here and on workers that start later."""
        self.parts.services.dispatcher.revoke(ids, stamps)
        self.shared_revokes.tell(ids, stamps)

    def learn_orders(self) -> None:
        """Learn from the broker what all nodes were told while this one was away: which tasks are revoked, which queues
        are paused, which limits were changed.
        """
        self.shared_revokes.learn(self.parts.revocations)
        try:
            self.orders.follow(last_orders(order_store(self.parts.settings).read(STORE_TIMEOUT).ids))
        except (BrokerError, StateFolderError, ValueError) as exc:
            logger.warning("What all nodes were told while this one was away is not known, but for revokes: %s", exc)
        else:
            self.wake()

    def _obey(self, order: Order) -> None:
        """See Orders."""
        arguments, limits = order.arguments, self.parts.task_limits
        if order.command == "pause":
            self.queues.pause(arguments["queue"], order.at)
        elif order.command == "resume":
            self.queues.resume(arguments["queue"], order.at)
        elif order.command == "rate_limit":
            limits.set_rate(arguments["task_name"], arguments.get("rate_limit"))
        else:
            limits.set_time(arguments["task_name"], arguments.get("soft"), arguments.get("hard"))

    def add_queue(self, queue: QueueSpec) -> Future[None]:
        """Have the loop consume one more queue, soon, over this connection and later ones.

        The future raises BrokerError if the broker refuses. Wait for it with a timeout, and never in the loop itself.
        Raises ValueError for an impossible queue name.
        """
        if not 0 < len(queue.name.encode()) <= LONGEST_QUEUE_NAME_BYTES:
            raise ValueError(
                f"expected a queue's name of 1 to {LONGEST_QUEUE_NAME_BYTES} bytes, got {bounded_repr(queue.name)}"
            )
        added: Future[None] = Future()
        self.call_soon(functools.partial(self._add_queue, queue, added))
        return added

    def cancel_queue(self, name: str) -> None:
        """Stop consuming a queue, soon. Messages that came from it already are still run. Harmless if not consumed."""
        self.queues.cancel(name)
        self.wake()

    def drop_waiting(self, queues: Collection[str]) -> Future[list[Request]]:
        """Have the loop delete the messages of these queues that came already, and whose tasks have not started.

        The future has their requests. Wait for it with a timeout, and never in the loop itself.
        """
        dropped: Future[list[Request]] = Future()
        requests = self.parts.services.dispatcher.drop(queues)
        self.call_soon(functools.partial(self._drop_some, requests, [], dropped))
        return dropped

    def pause_queue(self, name: str) -> None:
        """Take no messages from a queue until it is resumed, even after a restart. Raises NotConsumedError."""
        self.queues.pause(name)
        self.wake()

    def resume_queue(self, name: str) -> None:
        """Consume a paused queue again. Raises NotConsumedError."""
        self.queues.resume(name)
        self.wake()

    def quiet(self) -> None:
        """Take no new work until ``go_on``, and requeue messages whose tasks have not started. Running tasks go on."""
        self.queues.quiet = True
        self.call_soon(self._give_back_waiting)

    def go_on(self) -> None:
        """Take work again. Harmless if ``quiet`` was not called."""
        if self.queues.quiet:
            self.queues.quiet = False
            logger.warning("Taking work again")
            self.wake()

    def keep_alive(self) -> None:
        """Send the broker a sign of life. For a native thread, while a task keeps the loop from doing so."""
        source = self.source
        if source is not None:
            source.keep_alive()
        self.listener.keep_alive()
        self.visitors.keep_alive()

    def close(self) -> None:
        """Take no new work: stop consuming, and requeue messages whose tasks have not started. Running tasks go on."""
        self.closing.set()
        self.call_soon(self._close)

    def stop(self) -> None:
        """End the loop; ``run`` returns when the connection is closed."""
        self.closing.set()
        self.stopping.set()
        self.wake()

    def wake(self) -> None:
        """End the loop's wait, and have it look at what is to be done and to be consumed."""
        self.called = True
        source = self.source
        if source is not None:
            source.wake()

    # --- in the loop's greenlet ---------------------------------------------------------------------------------

    def run(self) -> None:
        """Consume until ``stop`` is called; reconnect as often as needed.

        Raises BrokerError if the very first connection fails for a reason that trying again does not mend.
        """
        broker = self.parts.settings.broker
        delays = backoff(broker.reconnect_delay, broker.reconnect_delay_max)
        while not self.stopping.is_set():
            try:
                self.blueprint.start(self)
                delays = backoff(broker.reconnect_delay, broker.reconnect_delay_max)
                if self.loop is not None:  # None: told to stop before the last step had started
                    self._ready()
                    self.loop()
            except ConnectionLostError as exc:
                # Before all else: the broker gives these messages to others now, and threads would go on to start them.
                self.parts.services.dispatcher.give_back()
                logger.warning("Connection to the broker lost: %s. Running tasks go on.", exc)
            except StepError as exc:
                if not self._has_consumed and not self.closing.is_set() and not exc.is_connection_error:
                    raise
                logger.error("Cannot consume: %s. Running tasks go on.", exc)
            except BrokerError as exc:
                if not self._has_consumed and not self.closing.is_set():
                    raise  # the settings are wrong, and the operator is there to see the message
                logger.log(logging.INFO if self.closing.is_set() else logging.ERROR, "Cannot consume: %s", exc)
            finally:
                self._end_connection()
            if self.closing.is_set():
                self._run_calls_until_stopped()
            else:
                gc.collect()  # a closed connection leaves 0.5 MB in cycles, which would otherwise stay for long
                self.closing.wait(next(delays))

    def consumes(self, queue: str) -> bool:
        """Whether messages of this queue are taken at the moment. Any greenlet or thread may ask."""
        source = self.source
        connected = source is not None and not source.closed
        return connected and not self.closing.is_set() and self.queues.consumes(queue)

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None:
        """Take up to ``count`` messages, now, from a side queue of ``origin``; returns how many there were.

        Returns None, and takes nothing, if ``origin`` is not consumed or there is no connection at the moment.
        """
        if self.source is None or not self.consumes(origin):
            return None
        return self.source.fetch(queue, count, origin)

    def discard(self, queue: QueueSpec) -> None:
        """Delete a side queue if it is empty."""
        if self.source is not None:
            self.source.discard(queue)

    def forget_deliveries(self) -> None:
        """The broker has taken back all unacked messages and will deliver them again: forget those not started yet."""
        self.parts.services.dispatcher.give_back()
        self.parts.services.ledger.connection_lost(self.parts.services.clock.monotonic())
        self._expect_redeliveries()

    def learn_revokes(self) -> None:
        """The source has connected again by itself: learn what was revoked meanwhile, as after every other connect."""
        self._came_back += 1
        for step in self.blueprint.steps:
            if step.name in {"revokes", "mingle"} and not self.closing.is_set():
                step.start(self)

    def run_calls(self) -> None:
        """Run the calls that were given to ``call_soon``, then adapt the prefetch and the consumed queues."""
        self.called = False
        for _ in range(len(self._calls)):
            call = self._calls.popleft()
            try:
                call()
            except ConnectionLostError:
                raise
            except Exception:  # a fault in one call must not end the loop for all tasks
                logger.exception("A call in the consumer's loop failed: %r", call)
        if self.source is not None and not self.closing.is_set():
            services = self.parts.services
            self.prefetch.apply(self.source, services.dispatcher.deferred, services.ledger.moving)
            if services.dispatcher.started:
                self.prefetch.apply_bytes(self.source, services.deaths())
            self.queues.apply(self.source)

    def _add_queue(self, queue: QueueSpec, added: Future[None]) -> None:
        try:
            if self.source is None or self.closing.is_set():
                raise BrokerError(f"queue {queue.name} is not consumed: the worker is about to end")
            self.queues.add(self.source, queue)
            if needs_delays(self.parts.settings.broker.url[0], [queue]):
                bind_delays(self.source)
        except Exception as exc:  # raised to whoever waits for the future; a lost connection also concerns the loop
            added.set_exception(exc)
            if isinstance(exc, ConnectionLostError):
                raise
        else:
            added.set_result(None)

    def _drop_some(self, left: Iterator[Request], gone: list[Request], dropped: Future[list[Request]]) -> None:
        """Some in each turn, since a worker may have a million."""
        count = len(gone)
        try:
            gone += itertools.islice(left, DROPPED_AT_ONCE)
        except BaseException as exc:
            dropped.set_exception(exc)
            raise
        if len(gone) > count:
            self.call_soon(functools.partial(self._drop_some, left, gone, dropped))
        else:
            dropped.set_result(gone)

    def _give_back_waiting(self) -> None:
        if self.source is not None and self.queues.quiet and not self.closing.is_set():
            self.queues.apply(self.source)  # stop consuming first, or the requeued messages would come back here
            self.parts.services.dispatcher.give_back()
            running = self.parts.pool.busy
            logger.warning("Quiet: taking no new work until a SIGCONT; %d running tasks go on", running)

    def _close(self) -> None:
        self.blueprint.close(self)
        self.parts.services.dispatcher.give_back()
        self.closed.set()

    def _ready(self) -> None:
        self._has_consumed = True
        self.visitors.begin()
        self._expect_redeliveries()
        if not self.closing.is_set():
            self._on_ready(self)

    def _expect_redeliveries(self) -> None:
        """Redeliveries of messages that were here when the connection broke are recognised for a limited time only."""
        self._forget_lost = self.parts.services.ledger.connection_back()
        self._forget_later(self._forget_lost)

    def _forget_later(self, forget: Callable[[], None]) -> None:
        self.parts.timer.call_later(COME_AGAIN_TIMEOUT, functools.partial(self._forget, forget))

    def _forget(self, forget: Callable[[], None]) -> None:
        """Call ``forget``, but not while a queue is paused: its messages can only come again when it is resumed."""
        if all(map(self.consumes, self.queues.names)):
            forget()
        elif forget is self._forget_lost:  # else a later one, which forgets the same and more, waits already
            self._forget_later(forget)

    def _end_connection(self) -> None:
        self.parts.services.dispatcher.give_back()
        self.visitors.end()
        self.blueprint.stop(self)
        self.visitors.close()
        self.source = None
        self.parts.services.ledger.connection_lost(self.parts.services.clock.monotonic())

    def _run_calls_until_stopped(self) -> None:
        """The worker is shutting down and has no connection any more: run calls until all tasks have ended."""
        while not self.stopping.wait(0.05):
            self.run_calls()
        self.run_calls()  # calls that came in the meantime: whoever made them may hold something until they are run
