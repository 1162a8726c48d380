"""Sends Celery's worker signals, in the same order as Celery's worker. See also ``pool_signals``.

Task signals are sent by Celery's own tracer and Request. The objects that receivers see are in ``worker_facades``.
"""

from __future__ import annotations

import functools
import os
import random
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import billiard
from celery import signals as celery_signals
from kombu.message import Message
from kombu.serialization import prepare_accept_content

from greenworker import signals
from greenworker.bootsteps import ConsumerStep
from greenworker.celery_compat.client import CeleryClient
from greenworker.celery_compat.extensions import project_steps, serve_commands, share_revokes
from greenworker.celery_compat.logs import set_up_project_logging
from greenworker.celery_compat.parent_signals import ParentSignals
from greenworker.celery_compat.pool_signals import withheld_signals
from greenworker.celery_compat.requests import CeleryRequest
from greenworker.celery_compat.speedups import bypass_django_fixup
from greenworker.celery_compat.worker_facades import HeartFacade, WorkerFacade
from greenworker.errors import MalformedMessage
from greenworker.green.spawning import set_up_django_when_spawned
from greenworker.protocol.compression import decompress
from greenworker.protocol.message import Envelope
from greenworker.service.template_link import TemplateLink
from greenworker.settings.model import Settings
from greenworker.worker.timer import UserCall

if TYPE_CHECKING:
    from greenworker.worker.controller import WorkController

HEARTBEAT_INTERVAL = 2.0  # seconds

PREFORK_POOL = "celery.concurrency.prefork:TaskPool"


class WorkerSignals:
    """Sends Celery's signals: the first ones from ``begin`` and ``connect``, the rest in response to greenworker's."""

    def __init__(self, app: CeleryClient, hostname: str, register_tasks: Callable[[], None]) -> None:
        """``register_tasks`` is called whenever receivers may have imported more task modules."""
        self._app = app
        self._register_tasks = register_tasks
        self._celery = app.celery
        self._hostname = hostname
        self._link: TemplateLink | None = None  # in a fork of the worker's template

    def begin(self, settings: Settings) -> None:
        """Send celeryd_init. The project is imported but its settings are not applied, so receivers may change them."""
        celery, hostname = self._celery, self._hostname
        self._worker = worker = WorkerFacade(self._app, hostname, settings)
        self._app.consumer_for_steps = worker.consumer_for_steps
        celery_signals.celeryd_init.send(sender=hostname, instance=worker, conf=celery.conf, options=worker.options)

    def connect(self, settings: Settings) -> None:
        """Send the setup signals once the settings are applied, and subscribe to greenworker's signals for the rest."""
        celery, hostname, worker = self._celery, self._hostname, self._worker
        worker.use(settings)
        celery_signals.worker_init.send(sender=worker)
        set_up_project_logging(celery, settings)
        queues = set(celery.amqp.queues.consume_from)
        celery_signals.celeryd_after_setup.send(sender=hostname, instance=worker, conf=celery.conf)
        self._added_queues = set(celery.amqp.queues.consume_from) - queues
        self._app.steps["worker"].update(project_steps(celery.steps["worker"], lambda _: worker))
        self._register_tasks()
        serve_commands(self._app.node_commands, worker)
        self._heartbeat_interval = _heartbeat_interval(settings)
        self._withheld = withheld_signals(settings)
        self._has_eventlet_pool = settings.celery_pool == "eventlet"
        signals.worker_init.connect(self._start, weak=False)
        signals.worker_process_init.connect(self._init_process, weak=False)
        signals.worker_process_shutdown.connect(self._process_shutdown, weak=False)
        signals.task_unknown.connect(self._unknown, weak=False)
        signals.task_rejected.connect(self._rejected, weak=False)
        signals.worker_shutting_down.connect(self._shutting_down, weak=False)
        signals.worker_shutdown.connect(self._shutdown, weak=False)
        on_receiver_connected(
            celery_signals.task_received, lambda: signals.task_received.connect(self._received, weak=False)
        )

    def begin_template(self) -> ParentSignals:
        """See App.begin_template."""
        self._parent = ParentSignals(self._worker)
        return self._parent

    def continue_in_fork(self, hostname: str, link: TemplateLink) -> None:
        """Send only the signals of one process from now on, as the node ``hostname``."""
        self._hostname = hostname
        self._link = link
        self._worker.after_fork(hostname)

    def _start(self, sender: WorkController, **kwargs: Any) -> None:
        self._worker.start(sender)
        self._handover = sender.handover
        self._controller = sender
        consumer_steps = project_steps(self._celery.steps["consumer"], self._worker.consumer_for_steps)
        sender.consumer_steps += [signals_step(self), *consumer_steps]

    def before_children(self) -> None:
        """Send worker_before_create_process, unless the project's pool would not. The worker itself forks only once."""
        if not self._withheld:
            celery_signals.worker_before_create_process.send(sender=self._worker.pool)

    def _init_process(self, **kwargs: Any) -> None:
        """Send worker_process_init before a process's first task. Projects use it to open per-process resources."""
        if os.getpid() != self._worker.pid:
            self._worker.pool_cls = PREFORK_POOL  # so that Django's fixup keeps no connection pool in each child
        else:
            bypass_django_fixup()
            billiard.current_process().index = self._controller.process_index(self._controller.isolation.own_index)
        set_up_django_when_spawned()
        if self._sends(celery_signals.worker_process_init):
            random.seed()  # as billiard does: an import may have set a fixed seed
            self._celery.loader.init_worker_process()
            celery_signals.worker_process_init.send(sender=self._hostname)
        self._register_tasks()  # a child has to know those that boot steps have imported

    def _process_shutdown(self, sender: str, pid: int, exitcode: int, **kwargs: Any) -> None:
        if self._sends(celery_signals.worker_process_shutdown):
            celery_signals.worker_process_shutdown.send(sender=sender, pid=pid, exitcode=exitcode)

    def _sends(self, signal: Any) -> bool:
        return os.getpid() != self._worker.pid or signal not in self._withheld

    def ready(self) -> None:
        """Send worker_ready. Called on the first connection, just before consuming starts.

        After a reload or recycle, it waits for the previous process to exit. Otherwise that one would still hold the
        port that a receiver opens, and its worker_shutdown would remove the file that a receiver creates.
        """
        consumer = self._worker.consumer
        self._register_tasks()  # boot steps may have imported more tasks
        if self._has_eventlet_pool:
            celery_signals.eventlet_pool_started.send(sender=self._worker.pool)
        for queue in self._added_queues:
            consumer.add_task_queue(queue)
        if self._link is None:
            self._handover.when_done(lambda: celery_signals.worker_ready.send(sender=consumer))
            return

        def on_template_ready(left: list[int] | None) -> None:
            self._handover.when_done(lambda: self._parent.ready_in_fork(consumer, left))

        self._link.when_ready(on_template_ready)

    def start_heartbeats(self) -> UserCall | None:
        """Start sending heartbeat_sent periodically. Return the timer entry, or None if heartbeats are disabled."""
        if self._heartbeat_interval <= 0:
            return None
        heart = HeartFacade(self._worker.consumer, self._heartbeat_interval)
        return self._worker.timer.call_repeatedly(heart.interval, celery_signals.heartbeat_sent.send, (heart,))

    def _received(self, request: CeleryRequest, **kwargs: Any) -> None:
        if not request.announced:
            celery_signals.task_received.send(sender=self._worker.consumer, request=request.celery)

    def _unknown(self, message: Envelope, exc: Exception, name: str, id: str, **kwargs: Any) -> None:
        celery_signals.task_unknown.send(
            sender=self._worker.consumer, message=self._message(message), exc=KeyError(name), name=name, id=id
        )

    def _rejected(self, message: Envelope, exc: Exception, **kwargs: Any) -> None:
        celery_signals.task_rejected.send(sender=self._worker.consumer, message=self._message(message), exc=exc)

    def _message(self, envelope: Envelope) -> Message:
        """Build a kombu Message for receivers to inspect. greenworker still settles the delivery."""
        body = envelope.body
        compression = envelope.headers.get("compression")
        if compression:
            with suppress(MalformedMessage):  # that is why it was refused, and receivers get it as it came
                body = decompress(body, compression, self._app.settings.worker.max_body_bytes)
        message = Message(  # type: ignore[no-untyped-call]
            body=body,
            content_type=envelope.content_type,
            content_encoding=envelope.content_encoding,
            properties=dict(envelope.properties),
            accept=prepare_accept_content(self._celery.conf.accept_content),  # type: ignore[no-untyped-call]
        )
        message.headers = dict(envelope.headers)  # only now, or kombu would decompress the body without a limit
        return message

    def _shutdown(self, **kwargs: Any) -> None:
        if self._has_eventlet_pool:
            celery_signals.eventlet_pool_postshutdown.send(sender=self._worker.pool)
        self._celery.loader.shutdown_worker()
        if not self._handover.pending:  # otherwise it would undo the worker_ready of the previous process
            celery_signals.worker_shutdown.send(sender=self._worker)

    def _shutting_down(self, sender: str, sig: str, how: str, exitcode: int, **kwargs: Any) -> None:
        worker_goes_on = self._link is not None and self._handover.replaced
        if not (self._handover.pending or worker_goes_on):
            celery_signals.worker_shutting_down.send(sender=sender, sig=sig, how=how, exitcode=exitcode)
        if self._has_eventlet_pool and how == "Warm":
            celery_signals.eventlet_pool_preshutdown.send(sender=self._worker.pool)


def _heartbeat_interval(settings: Settings) -> float:
    """Return the interval in seconds. The default is Celery's, because liveness probes rely on it."""
    is_default = settings.origin("cluster", "heartbeat_interval").is_default
    return HEARTBEAT_INTERVAL if is_default else settings.cluster.heartbeat_interval


def signals_step(worker_signals: WorkerSignals) -> type[ConsumerStep[Any]]:
    """Return a boot step that sends the connection-dependent signals, worker_ready and heartbeat_sent.

    greenworker's own worker_ready fires slightly later, when tasks may already have started. Projects use Celery's to
    clean up after a previous run of the worker, and would mistake those new tasks for lost ones.
    """

    class CelerySignalsStep(ConsumerStep[Any]):
        name = "celery_signals"
        before = "tasks"
        _was_ready = False
        _heartbeats: UserCall | None = None

        def start(self, parent: Any) -> None:
            if not self._was_ready:
                self._was_ready = True
                share_revokes(parent.parts.revocations)
                worker_signals.ready()
            self._heartbeats = worker_signals.start_heartbeats()

        def stop(self, parent: Any) -> None:
            if self._heartbeats is not None:
                self._heartbeats.cancel()

    return CelerySignalsStep


def on_receiver_connected(signal: Any, call: Callable[[], Any]) -> None:
    """Invoke ``call`` now if a Celery signal has receivers, and again whenever one is connected.

    This way a per-message signal costs nothing without receivers, yet receivers that connect late still get it.
    """
    connect = signal.connect

    @functools.wraps(connect)
    def connecting(*args: Any, **options: Any) -> Any:
        call()
        return connect(*args, **options)

    signal.connect = connecting
    if signal.receivers:
        call()
