"""Sets up a Celery project's logging as Celery's worker does, and sends the logging signals."""

from __future__ import annotations

import logging
import multiprocessing
from typing import Any

from celery import VERSION as CELERY_VERSION
from celery import signals as celery_signals
from celery.app import defaults
from celery.app.log import TaskFormatter
from celery.utils.log import ColorFormatter

from greenworker.green.backends import get_backend
from greenworker.service.log_routes import has_handlers, is_handled_below_root, stop_sparing_handled
from greenworker.service.logs import (
    ROUTINE_FORMATTERS,
    LogHandler,
    RoutineRecord,
    local_time,
    use_color,
    use_native_handler_locks,
)
from greenworker.settings.model import Settings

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


def set_up_project_logging(celery: Any, settings: Settings, *, has_pool: bool = True) -> None:
    """Set up logging and send setup_logging, after_setup_logger and after_setup_task_logger.

    No log record is duplicated or lost, whatever the project does with the handlers. As in Celery, loggers from
    ``get_task_logger`` have their own handlers and do not propagate to the root logger. Exceptions from
    setup_logging receivers are re-raised if Celery would do so. Before 5.7, it ignores them.
    """
    handler = logging.lastResort
    if not isinstance(handler, LogHandler):  # the worker is embedded in a program that configures logging itself
        return
    stop_sparing_handled()
    root = logging.getLogger()
    root.removeHandler(handler)  # it would duplicate the project's handlers, and as lastResort it still prints the rest
    level = logging.getLevelNamesMapping()[settings.log.root_level]
    signal_args = {"loglevel": level, "logfile": settings.log.file, "colorize": use_color(settings.log, handler.stream)}
    formats = celery.conf.worker_log_format, celery.conf.worker_task_log_format
    if celery_signals.setup_logging.has_listeners(None):
        for _, response in celery_signals.setup_logging.send(sender=None, format=formats[0], **signal_args):
            if isinstance(response, Exception) and CELERY_VERSION >= (5, 7):
                raise response
            if isinstance(response, Exception):
                root.error("A receiver of setup_logging has failed; going on, as Celery does", exc_info=response)
        if not has_handlers(root):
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
        return not is_handled_below_root(record.name) and _celery_logger_for(record) is None


def _route_error(record: logging.LogRecord) -> bool:
    """Give an error to the project's handlers for Celery's logger, if any. Return whether it takes its usual way."""
    logger = _celery_logger_for(record)
    if logger is None:
        return True
    logger.handle(record)  # it propagates from there, as in Celery
    return is_handled_below_root(record.name)


def _celery_logger_for(record: logging.LogRecord) -> logging.Logger | None:
    name = CELERY_LOGGERS.get(record.name)
    if name is None or record.levelno < logging.ERROR or not is_handled_below_root(name):
        return None
    return logging.getLogger(name)


def _set_up_root(celery: Any, settings: Settings, handler: LogHandler) -> None:
    root = logging.getLogger()
    if celery.conf.worker_hijack_root_logger:
        root.handlers.clear()
        for name in HIJACKED:
            logging.getLogger(name).handlers.clear()
    if not has_handlers(root):
        _apply_format(celery, settings, handler, ColorFormatter, "worker_log")
        root.addHandler(handler)
    root.setLevel(settings.log.root_level)


def _set_up_tasks(celery: Any, settings: Settings, handler: LogHandler) -> logging.Logger:
    tasks = logging.getLogger(TASK_LOGGER)
    if not has_handlers(tasks):
        _apply_format(celery, settings, handler, TaskFormatter, "worker_task_log")
        tasks.addHandler(handler)
    tasks.setLevel(settings.log.root_level)
    tasks.propagate = False
    return tasks


class DefaultFormatter(ColorFormatter):  # type: ignore[misc]
    """Celery's default format, with a shortcut for the two lines of each task: see ``log_routine_line``."""

    def format(self, record: Any) -> Any:
        if type(record) is not RoutineRecord:
            return super().format(record)
        at = f"{local_time(int(record.created))},{int(record.created % 1 * 1000):03}"
        return f"[{at}: {record.levelname}/{multiprocessing.current_process().name}] {record.msg}"


ROUTINE_FORMATTERS.add(DefaultFormatter)


def _apply_format(celery: Any, settings: Settings, handler: LogHandler, formatter: Any, prefix: str) -> None:
    """Use the project's log format, unless ``[log] format`` is set."""
    if not settings.origin("log", "format").is_default:
        return
    text, date_format = celery.conf[f"{prefix}_format"], celery.conf.get(f"{prefix}_datefmt")  # new in Celery 5.7
    if formatter is ColorFormatter and (text, date_format) == (defaults.DEFAULT_PROCESS_LOG_FMT, None):
        formatter = DefaultFormatter
    instance = formatter(text, use_color=use_color(settings.log, handler.stream))
    instance.datefmt = date_format
    handler.setFormatter(instance)
