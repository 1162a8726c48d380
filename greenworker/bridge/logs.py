"""Applies a Celery project's logging setup, and sends setup_logging, after_setup_logger and after_setup_task_logger.

Invariants:

* No log record is duplicated or lost, whatever the project does with the handlers.
* As in Celery, loggers from ``get_task_logger`` have their own handlers and do not propagate to the root logger.
"""

from __future__ import annotations

import logging
from typing import Any

from celery import signals
from celery.app import defaults
from celery.app.log import TaskFormatter
from celery.utils.log import ColorFormatter

from greenworker.green.backends import get_backend
from greenworker.service.logs import LogHandler, use_color, use_native_handler_locks
from greenworker.settings.model import Settings

TASK_LOGGER = "celery.task"
HIJACKED = ("celery", TASK_LOGGER, "celery.redirected")
FORMATS = (
    ("worker_log_format", defaults.DEFAULT_PROCESS_LOG_FMT),
    ("worker_task_log_format", defaults.DEFAULT_TASK_LOG_FMT),
)


def set_up_project_logging(celery: Any, settings: Settings) -> None:
    """Set up logging and send the signals. As in Celery, exceptions from setup_logging receivers propagate."""
    own = logging.lastResort
    if not isinstance(own, LogHandler):  # the worker is embedded in a program that configures logging itself
        return
    root = logging.getLogger()
    root.removeHandler(own)  # it would duplicate the project's handlers, and as lastResort it still prints the rest
    level = logging.getLevelNamesMapping()[settings.log.level]
    signal_args = {"loglevel": level, "logfile": settings.log.file, "colorize": use_color(settings.log, own.stream)}
    formats = celery.conf.worker_log_format, celery.conf.worker_task_log_format
    if signals.setup_logging.has_listeners(None):
        for _, response in signals.setup_logging.send(sender=None, format=formats[0], **signal_args):
            if isinstance(response, Exception):
                raise response
        if not _has_handlers(root):
            own.addFilter(UnhandledRecords())
            root.addHandler(own)
    else:
        _set_up_root(celery, settings, own)
        signals.after_setup_logger.send(sender=None, logger=root, format=formats[0], **signal_args)
        tasks = _set_up_tasks(celery, settings, own.clone())
        signals.after_setup_task_logger.send(sender=None, logger=tasks, format=formats[1], **signal_args)
    celery.log.already_setup = True  # otherwise a task that calls app.log.setup would add handlers
    logging.captureWarnings(True)
    if not logging.getLogger("greenworker.task").isEnabledFor(logging.getLevelNamesMapping()[settings.log.tasks]):
        logging.getLogger("celery.app.trace").setLevel(logging.WARNING)  # this logger reports task outcomes
    use_native_handler_locks(get_backend(settings.worker.pool))


class UnhandledRecords(logging.Filter):
    """A filter for a root handler that only passes records that no other handler receives.

    Receivers of setup_logging are often no-ops that just stop Celery from changing the existing setup, if there is any.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None and logger is not logging.root:
            if _has_handlers(logger):
                return False
            logger = logger.parent
        return True


def _set_up_root(celery: Any, settings: Settings, own: LogHandler) -> None:
    root = logging.getLogger()
    if celery.conf.worker_hijack_root_logger:
        root.handlers.clear()
        for name in HIJACKED:
            logging.getLogger(name).handlers.clear()
    if not _has_handlers(root):
        _apply_format(celery, settings, own, ColorFormatter, "worker_log")
        root.addHandler(own)
    root.setLevel(settings.log.level)


def _set_up_tasks(celery: Any, settings: Settings, own: LogHandler) -> logging.Logger:
    tasks = logging.getLogger(TASK_LOGGER)
    if not _has_handlers(tasks):
        _apply_format(celery, settings, own, TaskFormatter, "worker_task_log")
        tasks.addHandler(own)
    tasks.setLevel(settings.log.level)
    tasks.propagate = False
    return tasks


def _has_handlers(logger: logging.Logger) -> bool:
    return any(not isinstance(handler, logging.NullHandler) for handler in logger.handlers)


def _apply_format(celery: Any, settings: Settings, handler: LogHandler, formatter: Any, prefix: str) -> None:
    """Use the project's log formats if it has customized either one, unless ``[log] format`` is set."""
    if settings.origin("log", "format").is_default and any(celery.conf[name] != default for name, default in FORMATS):
        chosen = formatter(celery.conf[f"{prefix}_format"], use_color=use_color(settings.log, handler.stream))
        chosen.datefmt = celery.conf.get(f"{prefix}_datefmt")  # new in Celery 5.7
        handler.setFormatter(chosen)
