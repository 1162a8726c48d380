"""Logging of a worker process: text or JSON, with the task's id and name on every line that comes from a task."""

from __future__ import annotations

import functools
import json
import logging
import os
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, TextIO

from greenworker.green.base import Library
from greenworker.protocol.display import shortened
from greenworker.protocol.tracebacks import traceback_text
from greenworker.service.journal import Journal, leads_to_journal
from greenworker.settings.model import LogSettings

COLORS = {logging.WARNING: "\033[33m", logging.ERROR: "\033[31m", logging.CRITICAL: "\033[1;31m"}
OWN_LOGGERS = ("greenworker", "celery")  # and those below them
RESET = "\033[0m"
MAX_MESSAGE_CHARS = 1_000_000
TASKS = "greenworker.app.context"  # not imported here: a supervisor has no tasks, and would take 10 MB more


class Handler(logging.StreamHandler[TextIO]):
    """A StreamHandler whose lock is made by ``make_lock``. Where there is a ``journal``, lines go there if they can."""

    def __init__(self, stream: TextIO, make_lock: Callable[[], Any], journal: Journal | None = None) -> None:
        self._make_lock = make_lock
        self._journal = journal
        super().__init__(stream)

    def emit(self, record: logging.LogRecord) -> None:
        if not self.to_journal(record):
            super().emit(record)

    def to_journal(self, record: logging.LogRecord, *, may_lose: bool = True) -> bool:
        """Write to the journal. Never waits, and needs no lock. Returns False if the line has to go another way.

        ``may_lose``: if the journal takes no more now, the line is dropped, and counted.
        """
        if self._journal is None:
            return False
        return self._journal.take(self.format(record), record, task_of(record), may_lose=may_lose)

    def createLock(self) -> None:  # noqa: N802 - logging's name
        self.lock = self._make_lock()

    def twin(self) -> Handler:
        """Another handler for the same stream, whose formatter can be changed without changing this one's."""
        other = Handler(self.stream, lambda: self.lock, self._journal)
        other.setFormatter(self.formatter)
        other.filters = list(self.filters)
        return other


class TaskFilter(logging.Filter):
    """Puts ``task_id`` and ``task_name`` on each record: of the task that logs, or that spawned the greenlet.

    Records that have them already (by ``extra``) are left alone.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        if getattr(record, "task_id", None) is None:
            tasks: Any = sys.modules.get(TASKS)
            context = tasks.worker_context() if tasks else None
            record.task_id = context.id if context is not None else None
            record.task_name = context.task if context is not None else None
        return True


class _Formatter(logging.Formatter):
    """Bounds what one line can take: huge exceptions would stop everything else while they are written."""

    def formatException(self, ei: Any) -> str:  # noqa: N802 - logging's name
        if ei[1] is None:
            return super().formatException(ei)
        return traceback_text(ei[1], ei[2]).rstrip("\n")

    def message_of(self, record: logging.LogRecord) -> str:
        """The record's message, shortened if it is endless."""
        return shortened(record.getMessage(), MAX_MESSAGE_CHARS)


class TextFormatter(_Formatter):
    """``2026-01-31 12:00:00.123 INFO    greenworker.worker: message``, with ``[name[id]]`` inside a task.

    The label is left out if the message names the task itself. Each line of a message is coloured by itself, so that a
    line that ``grep`` or a pager cuts out of a traceback does not colour what follows it.
    """

    def __init__(self, *, color: bool) -> None:
        super().__init__()
        self._color = color

    def format(self, record: logging.LogRecord) -> str:
        at = datetime.fromtimestamp(record.created).strftime("%Y-%m-%d %H:%M:%S.%f")[:-3]
        message = _message(self, record)
        task = task_of(record)
        named = f"{task[0]}[{task[1]}]" if task is not None else ""
        label = "" if named in message else f" [{named}]"
        text = f"{at} {record.levelname:<7} {record.name}{label}: {message}"
        color = COLORS.get(record.levelno) if self._color else None
        return "\n".join(f"{color}{line}{RESET}" for line in text.split("\n")) if color else text


class JsonFormatter(_Formatter):
    """One JSON object a line: at (ISO 8601 UTC), level, logger, message, task_id, task_name, exception."""

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, Any] = {
            "at": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "logger": record.name,
            "message": self.message_of(record),
        }
        task = task_of(record)
        if task is not None:
            line["task_name"], line["task_id"] = task
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line, ensure_ascii=False, default=str)


def task_of(record: logging.LogRecord) -> tuple[str, str] | None:
    """Name and id of the task that TaskFilter has put on ``record``; None for a line from outside of tasks."""
    task_id = getattr(record, "task_id", None)
    return (getattr(record, "task_name", None) or "?", task_id) if task_id else None


def _message(formatter: _Formatter, record: logging.LogRecord) -> str:
    text = formatter.message_of(record)
    if record.exc_info:
        text = f"{text}\n{formatter.formatException(record.exc_info)}"
    return text


class _StaysOn:
    """Mixed into the class of a logger: ``logging.config`` cannot disable it.

    Unless told otherwise (``disable_existing_loggers``), dictConfig and fileConfig disable all loggers that they do not
    know, whenever the app calls them. Nobody asks for that, and it would hide why tasks fail.
    """

    def __setattr__(self, name: str, value: Any) -> None:
        if name != "disabled" or not value or sys._getframe(1).f_globals.get("__name__") != "logging.config":
            super().__setattr__(name, value)


@functools.cache
def _staying_on(kind: Any) -> Any:
    return type(kind.__name__, (_StaysOn, kind), {"__module__": kind.__module__})


def _make_logger(name: str) -> logging.Logger:
    kind: Any = logging.getLoggerClass()
    logger: logging.Logger = (_staying_on(kind) if name.partition(".")[0] in OWN_LOGGERS else kind)(name)
    return logger


def _keep_own_loggers_on() -> None:
    """The worker's, and Celery's, in whose place it speaks: those that there are, and those that are made later."""
    manager: Any = logging.root.manager
    manager.loggerClass = _make_logger
    for name, logger in list(manager.loggerDict.items()):
        is_logger = isinstance(logger, logging.Logger) and not isinstance(logger, _StaysOn)  # else a place for one
        if is_logger and name.partition(".")[0] in OWN_LOGGERS:
            kind: Any = type(logger)
            logger.__class__ = _staying_on(kind)


def lock_handlers_of_the_app(library: Library) -> None:
    """Give the handlers that the app's modules have made native locks, too, for the reason given in ``set_up``.

    Only handlers that write to streams and files. One that sends over the network may switch to another green thread
    while it holds its lock, and a native lock would let that thread in.
    """
    make_lock = library.original("_thread", "RLock")
    for reference in tuple(logging._handlerList):  # type: ignore[attr-defined]
        handler = reference()
        if isinstance(handler, logging.StreamHandler) and not isinstance(handler, Handler):
            handler.lock = make_lock()


def colored(settings: LogSettings, stream: TextIO) -> bool:
    """Whether text in ``stream`` is coloured."""
    return settings.color == "yes" or (settings.color == "auto" and stream.isatty())


def set_up(settings: LogSettings, library: Library, stream: TextIO | None = None) -> None:
    """Log to ``stream`` (standard error) as ``[log]`` says. Replaces the root logger's handlers.

    The handler also prints what no other one gets, even if the app takes it off the root logger.

    Logging gets native locks, which are cheaper than green ones. So functions in native threads (``asyncio.to_thread``)
    can log even while a task blocks the hub.
    """
    stream = stream or sys.stderr
    make_lock = library.original("_thread", "RLock")
    logging._lock = make_lock()  # type: ignore[attr-defined]  # shared by all loggers
    as_text = settings.format == "text" or (settings.format == "auto" and stream.isatty())
    to_journal = leads_to_journal(stream, os.environ)
    handler = Handler(stream, make_lock, Journal(library.original("socket", "socket")) if to_journal else None)
    handler.setFormatter(TextFormatter(color=colored(settings, stream)) if as_text else JsonFormatter())
    handler.addFilter(TaskFilter())
    _keep_own_loggers_on()
    root = logging.getLogger()
    root.handlers[:] = [handler]
    logging.lastResort = handler
    root.setLevel(settings.level)
    for chatty in ("amqp", "kombu", "asyncio"):
        logging.getLogger(chatty).setLevel(max(logging.WARNING, root.level))
