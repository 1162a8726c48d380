"""Sends Celery's worker and logging signals, in the same order as Celery's worker with the prefork pool.

Task signals are sent by Celery's own tracer and Request. The objects that receivers see are in ``worker_facades``.
"""

from __future__ import annotations

import functools
import logging
import os
import random
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import billiard
from celery import VERSION as CELERY_VERSION
from celery import signals as celery_signals
from celery.app import defaults
from celery.app.log import TaskFormatter
from celery.utils.log import ColorFormatter
from kombu.message import Message
from kombu.serialization import prepare_accept_content

from greenworker import signals
from greenworker.bootsteps import ConsumerStep
from greenworker.celery_compat.client import CeleryClient
from greenworker.celery_compat.extensions import project_steps, serve_commands, share_revokes
from greenworker.celery_compat.parent_signals import ParentSignals
from greenworker.celery_compat.requests import CeleryRequest
from greenworker.celery_compat.speedups import bypass_django_fixup
from greenworker.celery_compat.worker_facades import HeartFacade, WorkerFacade
from greenworker.errors import MalformedMessage
from greenworker.green.backends import get_backend
from greenworker.green.spawning import set_up_django_when_spawned
from greenworker.protocol.compression import decompress
from greenworker.protocol.message import Envelope
from greenworker.service.logs import LogHandler, use_color, use_native_handler_locks
from greenworker.service.template_link import TemplateLink
from greenworker.settings.model import Settings
from greenworker.worker.timer import UserCall

if TYPE_CHECKING:
    from greenworker.worker.controller import WorkController

HEARTBEAT_INTERVAL = 2.0  # seconds

PREFORK_POOL = "celery.concurrency.prefork:TaskPool"
TASK_LOGGER = "celery.task"
HIJACKED = ("celery", TASK_LOGGER, "celery.redirected")
# Our loggers whose errors Celery's worker has too, each with the logger that it uses for them
CELERY_LOGGERS = {
    "greenworker.broker.dead_letters": "celery.worker.consumer.consumer",  # unknown tasks and invalid messages
    "greenworker.broker.redis.consumer.connections": "celery.worker.consumer.consumer",
    "greenworker.cli.run_worker": "celery.worker",
    "greenworker.consumer.consumer": "celery.worker.consumer.consumer",
    "greenworker.consumer.steps": "celery.worker.consumer.consumer",
    "greenworker.consumer.strategy": "celery.worker.consumer.consumer",
    "greenworker.control.mailbox": "celery.worker.pidbox",
    "greenworker.worker.timer": "celery.worker",
}
FORMATS = (
    ("worker_log_format", defaults.DEFAULT_PROCESS_LOG_FMT),
    ("worker_task_log_format", defaults.DEFAULT_TASK_LOG_FMT),
)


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
        signals.worker_init.connect(self._start, weak=False)
        signals.worker_process_init.connect(self._init_process, weak=False)
        signals.worker_process_shutdown.connect(_process_shutdown, weak=False)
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

    def _init_process(self, **kwargs: Any) -> None:
        """Send worker_process_init before a process's first task. Projects use it to open per-process resources."""
        if os.getpid() != self._worker.pid:
            self._worker.pool_cls = PREFORK_POOL  # so that Django's fixup keeps no connection pool in each child
        else:
            bypass_django_fixup()
            billiard.current_process().index = self._controller.process_index(self._controller.isolation.own_index)
        random.seed()  # as billiard does: an import may have set a fixed seed
        set_up_django_when_spawned()
        self._celery.loader.init_worker_process()
        celery_signals.worker_process_init.send(sender=self._hostname)
        self._register_tasks()  # a child has to know those that boot steps have imported

    def ready(self) -> None:
        """Send worker_ready. Called on the first connection, just before consuming starts.

        After a reload or recycle, it waits for the previous process to exit. Otherwise that one would still hold the
        port that a receiver opens, and its worker_shutdown would remove the file that a receiver creates.
        """
        consumer = self._worker.consumer
        self._register_tasks()  # boot steps may have imported more tasks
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
        self._celery.loader.shutdown_worker()
        if not self._handover.pending:  # otherwise it would undo the worker_ready of the previous process
            celery_signals.worker_shutdown.send(sender=self._worker)

    def _shutting_down(self, sender: str, sig: str, how: str, exitcode: int, **kwargs: Any) -> None:
        worker_goes_on = self._link is not None and self._handover.replaced
        if not (self._handover.pending or worker_goes_on):
            celery_signals.worker_shutting_down.send(sender=sender, sig=sig, how=how, exitcode=exitcode)


def _process_shutdown(sender: str, pid: int, exitcode: int, **kwargs: Any) -> None:
    celery_signals.worker_process_shutdown.send(sender=sender, pid=pid, exitcode=exitcode)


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


# --- logging


def set_up_project_logging(celery: Any, settings: Settings, *, has_pool: bool = True) -> None:
    """Set up logging and send setup_logging, after_setup_logger and after_setup_task_logger.

    No log record is duplicated or lost, whatever the project does with the handlers. As in Celery, loggers from
    ``get_task_logger`` have their own handlers and do not propagate to the root logger. Exceptions from
    setup_logging receivers are re-raised if Celery would do so. Before 5.7, it ignores them.
    """
    handler = logging.lastResort
    if not isinstance(handler, LogHandler):  # the worker is embedded in a program that configures logging itself
        return
    root = logging.getLogger()
    root.removeHandler(handler)  # it would duplicate the project's handlers, and as lastResort it still prints the rest
    level = logging.getLevelNamesMapping()[settings.log.level]
    signal_args = {"loglevel": level, "logfile": settings.log.file, "colorize": use_color(settings.log, handler.stream)}
    formats = celery.conf.worker_log_format, celery.conf.worker_task_log_format
    if celery_signals.setup_logging.has_listeners(None):
        for _, response in celery_signals.setup_logging.send(sender=None, format=formats[0], **signal_args):
            if isinstance(response, Exception) and CELERY_VERSION >= (5, 7):
                raise response
            if isinstance(response, Exception):
                root.error("A receiver of setup_logging has failed; going on, as Celery does", exc_info=response)
        if not _has_handlers(root):
            handler.addFilter(UnhandledRecords())
            root.addHandler(handler)
    else:
        _set_up_root(celery, settings, handler)
        celery_signals.after_setup_logger.send(sender=None, logger=root, format=formats[0], **signal_args)
        tasks = _set_up_tasks(celery, settings, handler.clone())
        celery_signals.after_setup_task_logger.send(sender=None, logger=tasks, format=formats[1], **signal_args)
        if celery.conf.worker_redirect_stdouts:
            celery.log.redirect_stdouts(celery.conf.worker_redirect_stdouts_level)
    celery.log.already_setup = True  # otherwise a task that calls app.log.setup would add handlers
    logging.captureWarnings(True)
    for name in CELERY_LOGGERS:
        logging.getLogger(name).addFilter(_route_error)
    outcomes, tasks_level = logging.getLogger("celery.app.trace"), logging.getLevelNamesMapping()[settings.log.tasks]
    if not outcomes.isEnabledFor(tasks_level) and outcomes.isEnabledFor(logging.INFO):
        outcomes.setLevel(logging.WARNING)  # Celery logs them at INFO
    if has_pool:
        use_native_handler_locks(get_backend(settings.worker.pool))


class UnhandledRecords(logging.Filter):
    """A filter for a root handler that only passes records that no other handler receives.

    Receivers of setup_logging are often no-ops that just stop Celery from changing the existing setup, if there is any.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        return not _is_handled_below_root(record.name) and _celery_logger_for(record) is None


def _route_error(record: logging.LogRecord) -> bool:
    """Give an error to the project's handlers for Celery's logger, if any. Return whether it takes its usual way."""
    logger = _celery_logger_for(record)
    if logger is None:
        return True
    logger.handle(record)  # it propagates from there, as in Celery
    return _is_handled_below_root(record.name)


def _celery_logger_for(record: logging.LogRecord) -> logging.Logger | None:
    name = CELERY_LOGGERS.get(record.name)
    if name is None or record.levelno < logging.ERROR or not _is_handled_below_root(name):
        return None
    return logging.getLogger(name)


def _is_handled_below_root(name: str) -> bool:
    logger: logging.Logger | None = logging.getLogger(name)
    while logger is not None and logger is not logging.root:
        if _has_handlers(logger):
            return True
        logger = logger.parent
    return False


def _set_up_root(celery: Any, settings: Settings, handler: LogHandler) -> None:
    root = logging.getLogger()
    if celery.conf.worker_hijack_root_logger:
        root.handlers.clear()
        for name in HIJACKED:
            logging.getLogger(name).handlers.clear()
    if not _has_handlers(root):
        _apply_format(celery, settings, handler, ColorFormatter, "worker_log")
        root.addHandler(handler)
    root.setLevel(settings.log.level)


def _set_up_tasks(celery: Any, settings: Settings, handler: LogHandler) -> logging.Logger:
    tasks = logging.getLogger(TASK_LOGGER)
    if not _has_handlers(tasks):
        _apply_format(celery, settings, handler, TaskFormatter, "worker_task_log")
        tasks.addHandler(handler)
    tasks.setLevel(settings.log.level)
    tasks.propagate = False
    return tasks


def _has_handlers(logger: logging.Logger) -> bool:
    return any(not isinstance(handler, logging.NullHandler) for handler in logger.handlers)


def _apply_format(celery: Any, settings: Settings, handler: LogHandler, formatter: Any, prefix: str) -> None:
    """Use the project's log formats if it has customized either one, unless ``[log] format`` is set."""
    if settings.origin("log", "format").is_default and any(celery.conf[name] != default for name, default in FORMATS):
        instance = formatter(celery.conf[f"{prefix}_format"], use_color=use_color(settings.log, handler.stream))
        instance.datefmt = celery.conf.get(f"{prefix}_datefmt")  # new in Celery 5.7
        handler.setFormatter(instance)
