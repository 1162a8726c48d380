"""The consumer: connects to the broker, runs the receive loop, and reconnects when needed.

Invariants:

* One greenlet (or thread) runs ``Consumer.run``, the loop. Only the loop uses the source, except to settle messages.
  Other code schedules work on the loop with ``call_soon``.
* When the connection is lost, the loop exits and the blueprint stops. Running tasks continue. Messages whose tasks have
  not started are discarded, because the broker redelivers them. Each connection gets a new source.
* ``close`` stops accepting work and ``stop`` stops the loop. Both are non-blocking and may be called from any greenlet
  or thread at any time.
"""

from __future__ import annotations

import functools
import gc
import logging
import math
import threading
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from typing import Any

from greenworker.app.services import connection_options, revoke_store, stored_commands
from greenworker.base.clock import backoff
from greenworker.bootsteps import Blueprint, Step
from greenworker.bootsteps.step_error import StepError
from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import Delivery, QueueSpec, Settlement
from greenworker.broker.drivers import driver_class_for, open_any
from greenworker.broker.listener import Listener
from greenworker.broker.source import Source
from greenworker.consumer.control_state import ControlState
from greenworker.consumer.custom_consumers import CustomConsumers
from greenworker.consumer.pacing import Pacing
from greenworker.consumer.parts import WorkerParts
from greenworker.consumer.queues import ConsumedQueues, Prefetch, bind_delays, delayed_queues
from greenworker.consumer.strategy import Intake
from greenworker.control.cluster import Cluster
from greenworker.control.node import Node
from greenworker.errors import BrokerError, StateFolderError
from greenworker.execution.ledger import REDELIVERY_TIMEOUT
from greenworker.execution.request import Request
from greenworker.execution.revocations import STORE_TIMEOUT, SharedRevokes
from greenworker.protocol.control_state import PersistedCommand
from greenworker.protocol.display import bounded_repr
from greenworker.settings.checks import MAX_QUEUE_NAME_BYTES

logger = logging.getLogger(__name__)
RECOVERY_DELAY = 1.0  # seconds that a new connection must last, because a broker may accept it and fail each poll


class Consumer:
    """Consumes from the broker across reconnects and passes deliveries to the task strategies.

    Steps set ``source`` (ConnectionStep), ``loop`` (Evloop), ``intake.strategies`` (Tasks) and ``agents`` (Agent). Any
    greenlet or thread may set ``closing`` and ``stopping``; the loop sets ``closed`` once it has closed.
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
        """``steps`` are the built-in steps (see consumer/steps).

        ``on_ready`` is called in the loop's greenlet each time consuming starts on a new connection.
        """
        self.parts = parts
        # For boot steps, under Celery's names
        self.app = parts.app
        self.hostname = parts.hostname
        self.controller: Any = parts.worker  # the WorkController
        self.timer: Any = parts.timer  # has ``call_after`` and ``call_repeatedly``
        self.pool = parts.pool
        self.event_dispatcher = parts.events  # ``send(type, fields)`` publishes an event to monitors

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
        self.listener = Listener(connect, on_reconnect=self.sync_control_state)  # it may have missed a broadcast
        self.custom_consumers = CustomConsumers(connect, parts.timer, self)
        self.loop: Callable[[], None] | None = None
        self.agents: Mapping[str, Any] = {}  # by name; see consumer/actor
        worker_settings = parts.settings.worker
        multiplier = worker_settings.prefetch_multiplier
        if worker_settings.disable_prefetch:
            multiplier = 1  # one message for each slot; to a broker, 0 would mean no limit
        self.prefetch = Prefetch(parts.pool, multiplier, worker_settings.deferred_limit, parts.prefetch_bytes)
        self.queues = ConsumedQueues(
            parts.queues,
            lambda: parts.results.full,
            parts.paused_queues,
            strict_order=worker_settings.queue_order == "strict",
            changed_at=parts.changed_at,
        )
        self.pacing = Pacing(parts, self.intake, self.prefetch, self.queues)
        self.control_state = ControlState(parts.changed_at, self._apply_command)
        self.shared_revokes = SharedRevokes(revoke_store(parts.settings))
        self.closing = threading.Event()
        self.closed = threading.Event()
        self.stopping = threading.Event()
        self.called = True  # True if the loop must call ``run_calls``; set from anywhere, cleared by the loop
        self._calls: deque[Callable[[], None]] = deque()
        self._on_ready = on_ready
        # The ledger's cleanup for the last reconnect; written by the loop
        self._forget_lost: Callable[[], None] | None = None
        self._source_reconnects = 0  # reconnects that the source handled internally
        self._has_consumed = False  # written by the loop; once True, the settings are known to work
        self._recovered_at = -math.inf  # monotonic; written by the loop
        self.blueprint.apply(self)

    @property
    def is_recovering(self) -> bool:
        """Whether a connection was lost, and no later one has been consuming for RECOVERY_DELAY."""
        return self.parts.services.clock.monotonic() < self._recovered_at

    @property
    def reconnects(self) -> int:
        """The number of times the task connection was reestablished."""
        return max(0, self.blueprint.restart_count) + self._source_reconnects

    @property
    def connection(self) -> Any:
        """A ``kombu.Connection`` reserved for steps that consume non-task messages (see consumer/custom_consumers).

        Raises BrokerError.
        """
        return self.custom_consumers.connection_for(self.blueprint.starting)

    # --- for any greenlet or thread -----------------------------------------------------------------------------

    def call_soon(self, call: Callable[[], None]) -> None:
        """Schedule ``call`` for the next iteration of the loop."""
        self._calls.append(call)
        self.wake()

    def revoke(self, ids: Collection[str], stamps: Collection[str] = ()) -> None:
        """Revoke the tasks with these ids or stamps, on this worker and on workers that start later."""
        self.parts.services.dispatcher.revoke(ids, stamps)
        self.shared_revokes.publish(ids, stamps)

    def sync_control_state(self) -> None:
        """Load the revokes, paused queues and limit changes that were broadcast while this node was offline."""
        self.shared_revokes.load_into(self.parts.revocations)
        try:
            self.control_state.apply(stored_commands(self.parts.settings, STORE_TIMEOUT))
        except (BrokerError, StateFolderError, ValueError) as exc:
            logger.warning("Cannot load control commands issued while this node was offline (except revokes): %s", exc)
        else:
            self.wake()

    def _apply_command(self, command: PersistedCommand) -> None:
        """Apply a persisted control command to this node (see ControlState)."""
        arguments = command.arguments
        limits = self.parts.task_limits
        if command.command == "pause":
            self.pause_queue(arguments["queue"], command.at)
        elif command.command == "resume":
            self.queues.resume(arguments["queue"], command.at)
        elif command.command in {"pause_task", "resume_task"}:
            self.parts.task_controls.set_paused(arguments["task_pattern"], command.command == "pause_task")
        elif command.command == "max_running":
            self.parts.task_controls.set_max_running(arguments["task_name"], arguments.get("count", 0))
        elif self.app.engine is not None:
            raise ValueError("as in Celery, a limit applies only to the workers that run when it is set")
        elif command.command == "rate_limit":
            limits.set_rate(arguments["task_name"], arguments.get("rate_limit"))
        else:
            limits.set_time(arguments["task_name"], arguments.get("soft"), arguments.get("hard"))

    def add_queue(self, queue: QueueSpec) -> Future[None]:
        """Schedule adding a queue, which is then consumed on this connection and later ones.

        The future raises BrokerError if the broker refuses. Wait for it with a timeout, and never from the loop itself.
        Raises ValueError for an invalid queue name.
        """
        if not 0 < len(queue.name.encode()) <= MAX_QUEUE_NAME_BYTES:
            raise ValueError(
                f"expected a queue name of 1 to {MAX_QUEUE_NAME_BYTES} bytes, got {bounded_repr(queue.name)}"
            )
        added: Future[None] = Future()
        self.call_soon(functools.partial(self._add_queue, queue, added))
        return added

    def cancel_queue(self, name: str) -> None:
        """Schedule canceling a queue. Its prefetched messages still run. Does nothing if the queue is not consumed."""
        if name in self.queues.names:
            self.parts.queue_changes.record(name, None)
        self.queues.cancel(name)
        self.wake()

    def drop_waiting(self, queues: Collection[str], pattern: str = "*") -> Future[list[Request]]:
        """Schedule deleting the prefetched messages of these queues whose tasks match and have not started.

        The future returns their requests. Wait for it with a timeout, and never from the loop itself.
        """
        dropped: Future[list[Request]] = Future()
        self.call_soon(functools.partial(self._drop_waiting, queues, pattern, dropped))
        return dropped

    def pause_queue(self, name: str, at: str | None = None) -> None:
        """Stop consuming a queue until it is resumed, even across restarts, and requeue its unstarted messages.

        Raises NotConsumedError. For ``at``, see ``ConsumedQueues.pause``.
        """
        self.queues.pause(name, at)
        self.call_soon(functools.partial(self._requeue_paused, name))

    def resume_queue(self, name: str) -> None:
        """Resume a paused queue. Raises NotConsumedError."""
        self.queues.resume(name)
        self.wake()

    def quiet(self) -> None:
        """Stop consuming until ``resume_consuming`` and requeue unstarted messages. Running tasks continue."""
        self.queues.quiet = True
        self.call_soon(self._requeue_waiting)

    def resume_consuming(self) -> None:
        """Undo ``quiet``. Does nothing if the consumer is not quiet."""
        if self.queues.quiet:
            self.queues.quiet = False
            logger.warning("Accepting new work again")
            self.wake()

    def keep_alive(self) -> None:
        """Send heartbeats to the broker. Called from a native thread while a task blocks the event loop."""
        source = self.source
        if source is not None:
            source.keep_alive()
        self.listener.keep_alive()
        self.custom_consumers.keep_alive()

    def close(self) -> None:
        """Stop consuming for good and requeue messages whose tasks have not started. Running tasks continue."""
        self.closing.set()
        self.call_soon(self._close)

    def stop(self) -> None:
        """Stop the loop. ``run`` returns once the connection is closed."""
        self.closing.set()
        self.stopping.set()
        self.wake()

    def wake(self) -> None:
        """Wake the loop so that it runs pending calls and updates the consumed queues."""
        self.called = True
        source = self.source
        if source is not None:
            source.wake()

    # --- in the loop's greenlet ---------------------------------------------------------------------------------

    def run(self) -> None:
        """Consume until ``stop`` is called, reconnecting as often as needed.

        Raises BrokerError if the very first connection fails in a way that a retry cannot fix.
        """
        self.parts.queue_changes.restore(self.queues, self.app.queue_spec)
        broker = self.parts.settings.broker
        delays = backoff(broker.reconnect_delay, broker.reconnect_delay_max)
        while not self.stopping.is_set():
            try:
                self.blueprint.start(self)
                # It has connected, so the next outage begins with the shortest delay again.
                delays = backoff(broker.reconnect_delay, broker.reconnect_delay_max)
                if self.loop is not None:  # None if the consumer was stopped before the last step started
                    self._ready()
                    self.loop()
            except ConnectionLostError as exc:
                # Do this first: the broker is redelivering these messages, and pool threads would keep starting them.
                self.parts.services.dispatcher.requeue_pending()
                logger.warning("Connection to the broker lost: %s. Running tasks continue.", exc)
            except StepError as exc:
                if self._is_starting_up() and not exc.is_connection_error:
                    raise
                logger.error("Cannot consume: %s. Running tasks continue.", exc)
            except BrokerError as exc:
                if self._is_starting_up():
                    raise  # the settings are wrong, and at startup an operator is there to see the error
                if self.closing.is_set():
                    logger.info("Cannot consume: %s", exc)  # to be expected if a stop interrupts the connecting
                else:
                    logger.error("Cannot consume: %s", exc)
            finally:
                self._tear_down_connection()
            if self.closing.is_set():
                self._run_calls_until_stopped()
            else:
                gc.collect()  # a closed connection leaves 0.5 MB in reference cycles, which would otherwise linger
                self.closing.wait(next(delays))

    def _is_starting_up(self) -> bool:
        return not self._has_consumed and not self.closing.is_set()

    def consumes(self, queue: str) -> bool:
        """Return whether this queue is currently consumed. Safe to call from any greenlet or thread."""
        source = self.source
        connected = source is not None and not source.closed
        return connected and not self.closing.is_set() and self.queues.consumes(queue)

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None:
        """Fetch up to ``count`` messages from a side queue of ``origin`` and return how many were fetched.

        Returns None without fetching if ``origin`` is not consumed or the consumer is disconnected.
        """
        if self.source is None or not self.consumes(origin):
            return None
        return self.source.fetch(queue, count, origin)

    def fetch_heads(self, origins: Mapping[str, str]) -> Collection[str]:
        """See Source.fetch_heads. Side queues whose origin is not consumed give nothing."""
        consumed = {queue: origin for queue, origin in origins.items() if self.consumes(origin)}
        if self.source is None or not consumed:
            return ()
        return self.source.fetch_heads(consumed)

    def flush(self) -> None:
        """Write the settlements that are in the outbox."""
        if self.source is not None and not self.source.closed:
            self.source.flush()

    def deliver_again(self, delivery: Delivery) -> None:
        """Receive a message once more that this worker has kept, because the broker refused to move it."""
        self.intake.on_delivery(delivery)

    def discard(self, queue: QueueSpec) -> bool:
        """Delete a side queue if it is empty, and return whether it is gone."""
        return self.source is not None and self.source.discard(queue)

    def forget_deliveries(self) -> None:
        """Discard unstarted requests after the broker has reclaimed all unacked messages for redelivery."""
        self.parts.services.dispatcher.requeue_pending()
        self.parts.services.ledger.connection_lost(self.parts.services.clock.monotonic())
        self._expect_redeliveries()

    def on_source_reconnected(self) -> None:
        """Catch up on revokes after the source has reconnected internally, as after any other connect."""
        self._source_reconnects += 1
        for step in self.blueprint.steps:
            if step.name in {"revokes", "mingle"} and not self.closing.is_set():
                step.start(self)

    def run_calls(self) -> None:
        """Run the calls scheduled with ``call_soon``, then update the prefetch and the consumed queues."""
        self.called = False
        for _ in range(len(self._calls)):  # not those that are added meanwhile, which could keep the loop here for ever
            call = self._calls.popleft()
            try:
                call()
            except ConnectionLostError:
                raise
            except Exception:  # one failing call must not stop the loop for all tasks
                logger.exception("A scheduled call failed in the consumer loop: %r", call)
        if self.source is not None and not self.closing.is_set():
            services = self.parts.services
            self.prefetch.apply(self.source, services.dispatcher.deferred, services.dispatcher.moving)
            if services.dispatcher.started:
                self.prefetch.apply_bytes(self.source, services.crash_count())
            self.queues.apply(self.source)

    def apply_queues(self) -> None:
        """Update the consumed queues at once."""
        if self.source is not None and not self.closing.is_set():
            self.queues.apply(self.source)

    def _add_queue(self, queue: QueueSpec, added: Future[None]) -> None:
        try:
            if self.source is None or self.closing.is_set():
                raise BrokerError(f"cannot add queue {queue.name}: the worker is shutting down")
            if queue.name not in self.queues.names:
                self.queues.add(self.source, queue)
                self.parts.queue_changes.record(queue.name, queue)
            bind_delays(self.source, delayed_queues(self.app, self.queues.specs))
        except Exception as exc:  # passed on through the future; the loop must also see a lost connection
            added.set_exception(exc)
            if isinstance(exc, ConnectionLostError):
                raise
        else:
            added.set_result(None)

    def _drop_waiting(self, queues: Collection[str], pattern: str, dropped: Future[list[Request]]) -> None:
        try:
            dropped.set_result(self.parts.services.dispatcher.drop(queues, pattern))
        except BaseException as exc:
            dropped.set_exception(exc)
            raise

    def _requeue_waiting(self) -> None:
        if self.source is not None and self.queues.quiet and not self.closing.is_set():
            self.queues.apply(self.source)  # cancel the consumers first, or the requeued messages would come back here
            self._return_unstarted()
            running = self.parts.pool.busy
            logger.warning("Quiet: accepting no new work until SIGCONT; %d running task(s) continue", running)

    def _requeue_paused(self, name: str) -> None:
        if self.source is not None and name in self.queues.paused and not self.closing.is_set():
            self.queues.apply(self.source)  # see _requeue_waiting
            self.parts.services.dispatcher.requeue_from(name, self._settlement_of_unstarted())

    def _close(self) -> None:
        self.blueprint.close(self)
        self._return_unstarted()
        self.closed.set()

    def _return_unstarted(self) -> None:
        self.parts.services.dispatcher.requeue_pending(self._settlement_of_unstarted())

    def _settlement_of_unstarted(self) -> Settlement:
        """Avoid the mark of a redelivery if the broker can, because the next worker would count that as a crash."""
        driver = driver_class_for(self.parts.settings.broker.url[0])
        if driver.can_release:
            return Settlement.RELEASE
        return Settlement.REQUEUE

    def _ready(self) -> None:
        self._has_consumed = True
        # This changes nothing on the first connection, before which there was nothing to recover from.
        now = self.parts.services.clock.monotonic()
        self._recovered_at = min(self._recovered_at, now + RECOVERY_DELAY)
        self.custom_consumers.begin()
        self._expect_redeliveries()
        if not self.closing.is_set():
            self._on_ready(self)

    def _expect_redeliveries(self) -> None:
        """Start the timeout during which redeliveries of messages from the lost connection are recognized."""
        self._forget_lost = self.parts.services.ledger.connection_restored()
        self._forget_later(self._forget_lost)

    def _forget_later(self, forget: Callable[[], None]) -> None:
        self.parts.timer.call_later(REDELIVERY_TIMEOUT, functools.partial(self._forget, forget))

    def _forget(self, forget: Callable[[], None]) -> None:
        """Call ``forget``, or postpone it while a queue is paused: its messages are only redelivered on resume."""
        consumes_all_queues = all(self.consumes(name) for name in self.queues.names)
        if consumes_all_queues:
            forget()
        elif forget is self._forget_lost:  # otherwise a newer cleanup that covers this one is already scheduled
            self._forget_later(forget)

    def _tear_down_connection(self) -> None:
        self._recovered_at = math.inf
        self.parts.services.dispatcher.requeue_pending()
        self.custom_consumers.end()
        self.blueprint.stop(self)
        self.custom_consumers.close()
        self.source = None
        self.prefetch.adjustment = 0
        self.prefetch.is_fixed = False
        self.parts.services.ledger.connection_lost(self.parts.services.clock.monotonic())

    def _run_calls_until_stopped(self) -> None:
        """Run scheduled calls until all tasks have finished. Used during a shutdown without a connection."""
        while not self.stopping.wait(0.05):
            self.run_calls()
        self.run_calls()  # drain late calls, whose callers may hold resources until they have run
