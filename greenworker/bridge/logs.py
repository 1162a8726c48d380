"""Logging as a Celery project has set it up, or may change it: the signals setup_logging, after_setup_logger and
after_setup_task_logger.

Two rules, of which the second is Celery's: no line comes twice or is lost, whatever the project does with the handlers.
And the loggers of ``get_task_logger`` have handlers of their own, and do not pass their lines on to the root logger.
"""

from __future__ import annotations

import logging
from typing import Any

from celery import signals
from celery.app import defaults
from celery.app.log import TaskFormatter
from celery.utils.log import ColorFormatter

from greenworker.green.backends import library
from greenworker.service.logs import Handler, colored, lock_handlers_of_the_app
from greenworker.settings.model import Settings

TASK_LOGGER = "celery.task"
HIJACKED = ("celery", TASK_LOGGER, "celery.redirected")
FORMATS = (
    ("worker_log_format", defaults.DEFAULT_PROCESS_LOG_FMT),
    ("worker_task_log_format", defaults.DEFAULT_TASK_LOG_FMT),
)


def begin_logging(celery: Any, settings: Settings) -> None:
    """Send the signals. Raises what a receiver of setup_logging raises, as Celery does."""
    own = logging.lastResort
    if not isinstance(own, Handler):  # the worker is part of a program that has set up its logging by itself
        return
    root = logging.getLogger()
    root.removeHandler(own)  # it would print the lines of the project's handlers once more; all others it prints anyway
    level = logging.getLevelNamesMapping()[settings.log.level]
    told = {"loglevel": level, "logfile": settings.log.file, "colorize": colored(settings.log, own.stream)}
    formats = celery.conf.worker_log_format, celery.conf.worker_task_log_format
    if signals.setup_logging.has_listeners(None):
        for _, answer in signals.setup_logging.send(sender=None, format=formats[0], **told):
            if isinstance(answer, Exception):
                raise answer
        if not _has_handlers(root):
            own.addFilter(LostLines())
            root.addHandler(own)
    else:
        _set_up_root(celery, settings, own)
        signals.after_setup_logger.send(sender=None, logger=root, format=formats[0], **told)
        tasks = _set_up_tasks(celery, settings, own.twin())
        signals.after_setup_task_logger.send(sender=None, logger=tasks, format=formats[1], **told)
    celery.log.already_setup = True  # or a task that calls app.log.setup would add handlers
    logging.captureWarnings(True)
    if not logging.getLogger("greenworker.task").isEnabledFor(logging.getLevelNamesMapping()[settings.log.tasks]):
        logging.getLogger("celery.app.trace").setLevel(logging.WARNING)  # it logs the ends of tasks
    lock_handlers_of_the_app(library(settings.worker.pool))


class LostLines(logging.Filter):
    """For a handler of the root logger: lets only those lines pass that no other handler gets.

    Receivers of setup_logging often do nothing, to keep Celery from changing what was set up before, if anything was.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None and logger is not logging.root:
            if _has_handlers(logger):
                return False
            logger = logger.parent
        return True


def _set_up_root(celery: Any, settings: Settings, own: Handler) -> None:
    root = logging.getLogger()
    if celery.conf.worker_hijack_root_logger:
        root.handlers.clear()
        for name in HIJACKED:
            logging.getLogger(name).handlers.clear()
    if not _has_handlers(root):
        _format(celery, settings, own, ColorFormatter, "worker_log")
        root.addHandler(own)
    root.setLevel(settings.log.level)


def _set_up_tasks(celery: Any, settings: Settings, own: Handler) -> logging.Logger:
    tasks = logging.getLogger(TASK_LOGGER)
    if not _has_handlers(tasks):
        _format(celery, settings, own, TaskFormatter, "worker_task_log")
        tasks.addHandler(own)
    tasks.setLevel(settings.log.level)
    tasks.propagate = False
    return tasks


def _has_handlers(logger: logging.Logger) -> bool:
    return any(not isinstance(handler, logging.NullHandler) for handler in logger.handlers)


def _format(celery: Any, settings: Settings, handler: Handler, formatter: Any, prefix: str) -> None:
    """Use the project's formats if it has set one, unless ``[log] format`` is set, too."""
    if settings.origin("log", "format").is_default and any(celery.conf[name] != default for name, default in FORMATS):
        chosen = formatter(celery.conf[f"{prefix}_format"], use_color=colored(settings.log, handler.stream))
        chosen.datefmt = celery.conf.get(f"{prefix}_datefmt")  # Celery 5.7 has this setting
        handler.setFormatter(chosen)
