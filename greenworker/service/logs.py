"""Logging for a worker process, as text or JSON. Every line that a task logs carries its id and name."""

from __future__ import annotations

import contextlib
import copy
import functools
import json
import logging
import os
import re
import socket
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime, tzinfo
from json.encoder import encode_basestring as json_string
from pathlib import Path
from types import FunctionType
from typing import Any, ClassVar, TextIO, cast

from greenworker.green.base import Backend
from greenworker.green.log_lock import LogLock
from greenworker.protocol.display import bounded_repr, escape_controls, shorten
from greenworker.protocol.tracebacks import traceback_text
from greenworker.settings.model import LogSettings

COLORS = {logging.WARNING: "\033[33m", logging.ERROR: "\033[31m", logging.CRITICAL: "\033[1;31m"}
OWN_LOGGERS = ("greenworker", "celery")  # including their children
# They tell of starts and stops, and so log at INFO unless a level is set.
LIFECYCLE_LOGGERS = ("greenworker.cli", "greenworker.supervisor", "greenworker.worker.controller")
OUTCOME_LOGGER = "celery.app.trace"
RESET = "\033[0m"
MACHINE_ZONE = "/etc/localtime"
MAX_MESSAGE_CHARS = 1_000_000
# A newline before what looks like the start of a record: a date and a time, perhaps after a colour or a bracket
FALSE_START = re.compile(r"\n(?=(?:\x1b\[[0-9;]*m|[^\w\s]){0,20}\d{4}-\d\d-\d\d.\d\d:)")
CONTEXT_MODULE = "greenworker.app.context"  # not imported: a supervisor runs no tasks, and it would cost 10 MB
JSON_KEYS = frozenset({"at", "level", "logger", "message", "task_name", "task_id", "exception"})
# What a record has without ``extra``, once filters and formatters have seen it
RECORD_KEYS = frozenset(
    {*vars(logging.LogRecord("", 0, "", 0, "", None, None)), "message", "asctime", "task_name", "task_id"}
)

# Logger's methods, except any that an agent has replaced before this module was imported
LOGGER_METHODS = tuple(
    method if type(method) is FunctionType and method.__globals__ is vars(logging) else None
    for method in (logging.Logger.callHandlers, logging.Logger.makeRecord, logging.Logger.handle)
)

JOURNAL_ADDRESS = "/run/systemd/journal/socket"
IDENTIFIER = "greenworker"  # in the journal, unless the unit has a SyslogIdentifier
SYSTEMCTL_TIMEOUT = 5.0
JOURNAL_STREAM_VARIABLE = "JOURNAL_STREAM"  # device and inode of the stream connected to the journal
JOURNAL_PRIORITIES = {logging.CRITICAL: 2, logging.ERROR: 3, logging.WARNING: 4, logging.INFO: 6}  # syslog's; default 7


def is_journal_stream(stream: TextIO, environ: Mapping[str, str]) -> bool:
    """Return True if ``stream`` is connected to the journal."""
    try:
        found = os.fstat(stream.fileno())
    except (OSError, ValueError):  # closed, or not a real file
        return False
    return environ.get(JOURNAL_STREAM_VARIABLE) == f"{found.st_dev}:{found.st_ino}"


def syslog_identifier() -> str:
    """Return the SyslogIdentifier of the unit that this process runs in, or IDENTIFIER.

    systemd applies it only to standard output and error, and does not pass it to the service, so ask systemctl.
    """
    import subprocess  # imported lazily: only a service needs it

    with contextlib.suppress(OSError, subprocess.SubprocessError):  # without an answer, the default is good enough
        if units := re.findall(r"/([^/\n]+\.service)(?=/|$)", Path("/proc/self/cgroup").read_text(), re.MULTILINE):
            manager = "--user" if any(unit.startswith("user@") for unit in units) else "--system"
            command = ["systemctl", manager, "show", "--property=SyslogIdentifier", "--value", "--", units[-1]]
            environ = {**os.environ}
            environ.pop("NOTIFY_SOCKET", None)  # systemctl would report its own exit there
            shown = subprocess.run(command, env=environ, capture_output=True, timeout=SYSTEMCTL_TIMEOUT, check=True)
            return shown.stdout.decode(errors="replace").strip() or IDENTIFIER
    return IDENTIFIER


class Journal:
    """Writes log records to the systemd journal with structured fields, so that ``journalctl TASK_ID=...`` works.

    The format is described at systemd.io/JOURNAL_NATIVE_PROTOCOL. The journal's socket buffers only about ten unread
    lines before it blocks the writer. This class never blocks: lines that do not fit are dropped, and their count is
    logged later. It takes no lock, so if two threads drop lines at the same moment, the count may be one short.
    """

    def __init__(
        self, make_socket: Callable[..., Any], address: str = JOURNAL_ADDRESS, identifier: str = IDENTIFIER
    ) -> None:
        """``make_socket`` is the unpatched ``socket.socket``, because native threads log too."""
        self._address = address
        self._identifier = identifier
        self._socket = make_socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        self._lost = 0

    def write(
        self, text: str, record: logging.LogRecord, task: tuple[str, str] | None, *, may_lose: bool = True
    ) -> bool:
        """Write ``text``, the formatted ``record``. Return False if the caller must write it elsewhere.

        With ``may_lose``, a line that does not fit into the journal's socket is dropped and counted instead.
        """
        name, task_id = task or ("", "")
        try:
            if self._lost:
                self._send(
                    {"MESSAGE": f"{self._lost} log line(s) dropped: the journal was not keeping up", "PRIORITY": 4}
                )
                self._lost = 0
            self._send(
                {
                    "MESSAGE": text,
                    "PRIORITY": JOURNAL_PRIORITIES.get(record.levelno, 7),
                    "LOGGER": record.name,
                    "CODE_FILE": record.pathname,
                    "CODE_LINE": record.lineno,
                    "TASK_NAME": name,
                    "TASK_ID": task_id,
                }
            )
        except BlockingIOError:
            if not may_lose:
                return False
            self._lost += 1
        except OSError:  # there is no journal, or the line is too long for it
            return False
        return True

    def _send(self, fields: Mapping[str, object]) -> None:
        fields = {**fields, "SYSLOG_IDENTIFIER": self._identifier}
        datagram = b"".join(_journal_field(name, value) for name, value in fields.items() if value)
        self._socket.sendto(datagram, self._address)


def _journal_field(name: str, value: object) -> bytes:
    """Encode a field in the length-prefixed form, which allows arbitrary bytes in the value."""
    content = str(value).encode(errors="backslashreplace")
    return name.encode() + b"\n" + len(content).to_bytes(8, "little") + content + b"\n"


class LogHandler(logging.StreamHandler[TextIO]):
    """A StreamHandler with a lock from ``make_lock``. If ``journal`` is given, lines go there when possible."""

    def __init__(self, stream: TextIO, make_lock: Callable[[], Any], journal: Journal | None = None) -> None:
        self._make_lock = make_lock
        self._journal = journal
        super().__init__(stream)

    def emit(self, record: logging.LogRecord) -> None:
        if not self.to_journal(record):
            super().emit(record)

    def format(self, record: logging.LogRecord) -> str:
        """Format a record so that no text in it, which may be a customer's, can pass for another record."""
        text = super().format(record)
        if type(self.formatter) is JsonFormatter or text.isprintable():
            return text
        if _is_single_line(record):
            escaped = copy.copy(record)
            escaped.msg = record.getMessage().replace("\n", "\\n").replace("\x1b", "\\u001b")
            escaped.args = None
            text = super().format(escaped)
        return FALSE_START.sub("\n    ", escape_controls(text))

    def to_journal(self, record: logging.LogRecord, *, may_lose: bool = True) -> bool:
        """Write to the journal, without blocking or locking. Return False if the line must be written elsewhere."""
        if self._journal is None:
            return False
        return self._journal.write(self.format(record), record, task_of(record), may_lose=may_lose)

    def createLock(self) -> None:  # noqa: N802 - logging's name
        self.lock = self._make_lock()

    def clone(self) -> LogHandler:
        """Return a second handler for the same stream, whose formatter can be changed independently."""
        other = LogHandler(self.stream, lambda: self.lock, self._journal)
        other.setFormatter(self.formatter)
        other.filters = list(self.filters)
        return other


def _is_single_line(record: logging.LogRecord) -> bool:
    """Return whether this is one of the worker's own messages whose values have no business starting a line."""
    is_own = str(record.name).startswith("greenworker.") and record.name != "greenworker.task"  # it has tracebacks
    template = str(record.msg)
    return is_own and bool(record.args) and template != "%s" and "\n" not in template


class TaskFilter(logging.Filter):
    """Adds ``task_id`` and ``task_name`` to each record, from the task that is logging or that spawned the greenlet.

    Records that already have them (through ``extra``) are left unchanged.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        if getattr(record, "task_id", None) is None:
            if getattr(record, "task_name", None) is not None:
                record.extra_task_name = vars(record)["task_name"]
            context = _running_task()
            record.task_id = context.id if context is not None else None
            record.task_name = context.task if context is not None else None
        return True


def _running_task() -> Any:
    module: Any = sys.modules.get(CONTEXT_MODULE)
    return module.worker_context() if module else None


class _Formatter(logging.Formatter):
    """Limits the size of a log entry, because writing a huge exception would block the event loop."""

    worker_name: ClassVar[str] = ""  # see ``name_log_lines``

    def formatException(self, ei: Any) -> str:  # noqa: N802 - logging's name
        if ei[1] is None:
            return super().formatException(ei)
        return traceback_text(ei[1], ei[2]).rstrip("\n")

    def message_of(self, record: logging.LogRecord) -> str:
        """Return the record's message, truncated to MAX_MESSAGE_CHARS."""
        return shorten(record.getMessage(), MAX_MESSAGE_CHARS)


def name_log_lines(worker_name: str) -> None:
    """Add the name of this process's section [worker NAME], if it has one, to each line that it logs."""
    _Formatter.worker_name = worker_name


class TextFormatter(_Formatter):
    """Formats ``2026-01-31 12:00:00.123 INFO    greenworker.worker: message``, adding ``[name[id]]`` inside a task.

    The label is omitted if the message already names the task. Each line of a message is coloured separately, so that a
    line that ``grep`` or a pager extracts from a traceback does not colour what follows.
    """

    def __init__(self, *, color: bool) -> None:
        super().__init__()
        self._color = color
        _starting_zone()  # now, before the project is imported

    def format(self, record: logging.LogRecord) -> str:
        at = f"{_text_time(int(record.created))}.{int(record.created % 1 * 1000):03}"
        message = self.message_of(record)
        if record.exc_info:
            message += f"\n{self.formatException(record.exc_info)}"
        task = task_of(record)
        named = f"{task[0]}[{task[1]}]" if task is not None else ""
        label = "" if named in message else f" [{named}]"
        worker = f"{self.worker_name} " if self.worker_name else ""
        text = f"{at} {record.levelname:<7} {worker}{record.name}{label}: {message}"
        color = COLORS.get(record.levelno) if self._color else None
        return "\n".join(f"{color}{line}{RESET}" for line in text.split("\n")) if color else text


class JsonFormatter(_Formatter):
    """One JSON object per line: at (ISO 8601 UTC), level, logger, message, task_id, task_name, exception, extras."""

    # Returns the field task_keys for a task id, in a process that logs any (execution/middleware/task_keys)
    keys_of: ClassVar[Callable[[str], Mapping[str, str] | None] | None] = None

    def format(self, record: logging.LogRecord) -> str:
        # Built by hand, which takes a third of the time of json.dumps.
        line = (
            f'{{"at": "{_utc_time(int(record.created))}.{int(record.created % 1 * 1000):03}+00:00", '
            f'"level": {json_string(str(record.levelname))}, "logger": {json_string(str(record.name))}, '
            f'"message": {json_string(self.message_of(record))}'
        )
        task = task_of(record)
        extras: dict[str, Any] = {}
        if isinstance(record, logging.LogRecord):
            task, extras = _task_and_extras(record)
        if task is not None:
            line += f', "task_name": {json_string(str(task[0]))}, "task_id": {json_string(str(task[1]))}'
            if JsonFormatter.keys_of is not None and (keys := JsonFormatter.keys_of(str(task[1]))):
                extras.setdefault("task_keys", keys)
        if self.worker_name:
            extras.setdefault("worker", self.worker_name)
        if record.exc_info:
            line += f', "exception": {json_string(self.formatException(record.exc_info))}'
        for key, value in extras.items():
            line += f", {json_string(key)}: {_json_value(value)}"
        return line + "}"


def _task_and_extras(record: logging.LogRecord) -> tuple[tuple[str, str] | None, dict[str, Any]]:
    """Return the record's task and the fields from ``extra``, with a prefix where their names are taken."""
    task = task_of(record)
    extras = {str(key): value for key, value in vars(record).items() if key not in RECORD_KEYS}
    if str(record.name).partition(".")[0] in OWN_LOGGERS:
        extras.pop("data", None)  # Celery's copy of the message's fields, with arguments that may be confidential
    elif task is not None and "task_name" not in vars(record) and (context := _running_task()) is not None:
        extras["task_id"] = task[1]  # without a name, it is probably the id of something else
        task = context.task, context.id
    return task, {f"extra_{key}" if key in JSON_KEYS else key: value for key, value in extras.items()}


def _json_value(value: Any) -> str:
    try:
        text = json.dumps(value, default=str, allow_nan=False, ensure_ascii=False)
    except Exception:  # NaN, a cycle, or a __str__ that raises; the line must still be JSON
        return json_string(bounded_repr(value))
    return text if len(text) <= MAX_MESSAGE_CHARS else json_string(shorten(text, MAX_MESSAGE_CHARS))


@functools.lru_cache(1)
def local_time(second: int) -> str:
    """Return the date and time of a Unix time in the process's present zone, as Celery's log format shows them."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(second))


@functools.lru_cache(1)
def _text_time(second: int) -> str:
    return datetime.fromtimestamp(second, _starting_zone()).strftime("%Y-%m-%d %H:%M:%S")


@functools.cache
def _starting_zone() -> tzinfo | None:
    """Return the time zone that this process has had at the first call.

    Django changes the zone of the process that loads it. A supervisor never does, and shares its log with the workers.
    """
    from zoneinfo import ZoneInfo  # imported lazily: only text logs need it

    name = os.environ.get("TZ", MACHINE_ZONE).removeprefix(":")
    try:
        if name.startswith("/"):
            with Path(name).open("rb") as file:
                return ZoneInfo.from_file(file)
        return ZoneInfo(name)
    except (OSError, ValueError, KeyError):  # no such file, or a rule such as JST-9, whose present offset has to do
        return datetime.now().astimezone().tzinfo


@functools.lru_cache(1)
def _utc_time(second: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))


class RoutineRecord:
    """The parts of a LogRecord that this module reads."""

    __slots__ = ("created", "levelname", "levelno", "msg", "name", "task_id", "task_name")

    args = exc_info = pathname = lineno = None

    def __init__(self, name: str, level: int, text: str, task_name: str, task_id: str) -> None:
        self.created = time.time()
        self.levelno, self.levelname = level, logging.getLevelName(level)
        self.name, self.msg, self.task_name, self.task_id = name, text, task_name, task_id

    def getMessage(self) -> str:  # noqa: N802 - logging's name
        return self.msg


ROUTINE_FORMATTERS: set[type[logging.Formatter]] = {JsonFormatter, TextFormatter}  # they can format a RoutineRecord


def log_routine_line(logger: logging.Logger, level: int, text: str, task_name: str, task_id: str) -> bool:
    """Write one of the two lines that every task logs, if only this module's code would see its record.

    Otherwise return False, and the caller must log it as usual. That takes four times as long, and for an empty task it
    is a third of the cost. Lines are not buffered: the last one before a crash is the one that matters.
    """
    handler = _only_handler(logger)
    if handler is None:
        return False
    if level >= handler.level and logger.isEnabledFor(level):
        assert handler.lock is not None
        with handler.lock:
            handler.emit(cast(logging.LogRecord, RoutineRecord(logger.name, level, text, task_name, task_id)))
    return True


def _only_handler(logger: logging.Logger) -> LogHandler | None:
    """Return the handler that ``set_up`` made, unless anything else handles, filters or alters the logger's records."""
    kind = type(logger)
    hooks = kind.callHandlers, kind.makeRecord, kind.handle  # Sentry and APM agents replace these
    if logger.filters or hooks != LOGGER_METHODS or logging.getLogRecordFactory() is not logging.LogRecord:
        return None
    while logger.parent is not None and logger.propagate:
        for other in logger.handlers:
            if type(other) is not logging.NullHandler:
                return None
        logger = logger.parent
    if logger.parent is not None or len(logger.handlers) != 1:
        return None
    handler = logger.handlers[0]
    if type(handler) is not LogHandler or type(handler.formatter) not in ROUTINE_FORMATTERS:
        return None
    return handler if len(handler.filters) == 1 and type(handler.filters[0]) is TaskFilter else None


def task_of(record: logging.LogRecord) -> tuple[str, str] | None:
    """Return the task name and id that TaskFilter added to ``record``, or None if it was logged outside a task."""
    task_id = getattr(record, "task_id", None)
    return (getattr(record, "task_name", None) or "?", task_id) if task_id else None


class _AlwaysEnabled:
    """A logger mixin that prevents ``logging.config`` from disabling the logger.

    By default (``disable_existing_loggers``), dictConfig and fileConfig disable every logger that they do not mention.
    Apps rarely intend that, and it would hide why tasks fail. But such a project has never had a line for each success
    in Celery, so OUTCOME_LOGGER keeps only its warnings and errors.
    """

    def __setattr__(self, name: str, value: Any) -> None:
        if name != "disabled" or sys._getframe(1).f_globals.get("__name__") != "logging.config":
            super().__setattr__(name, value)
        elif not value:
            super().__setattr__(name, value)
            vars(self).pop("isEnabledFor", None)
        elif vars(self)["name"] == OUTCOME_LOGGER:  # not by its level, which a later configuration may set
            vars(self)["isEnabledFor"] = self._is_enabled_for_problem

    def _is_enabled_for_problem(self, level: int) -> bool:
        return level >= logging.WARNING and bool(super().isEnabledFor(level))  # type: ignore[misc]


@functools.cache
def _always_enabled(logger_class: Any) -> Any:
    return type(logger_class.__name__, (_AlwaysEnabled, logger_class), {"__module__": logger_class.__module__})


def _make_logger(name: str) -> logging.Logger:
    logger_class: Any = logging.getLoggerClass()
    if name.partition(".")[0] in OWN_LOGGERS:
        logger_class = _always_enabled(logger_class)
    logger: logging.Logger = logger_class(name)
    return logger


def _protect_own_loggers() -> None:
    """Protect existing and future loggers of greenworker, and of Celery, under whose name it also logs."""
    manager: Any = logging.root.manager
    manager.loggerClass = _make_logger
    for name, logger in list(manager.loggerDict.items()):
        is_logger = isinstance(logger, logging.Logger) and not isinstance(logger, _AlwaysEnabled)  # not a PlaceHolder
        if is_logger and name.partition(".")[0] in OWN_LOGGERS:
            logger_class: Any = type(logger)
            logger.__class__ = _always_enabled(logger_class)


def use_native_handler_locks(backend: Backend) -> None:
    """Give the handlers that the app created native locks too, for the reason explained in ``set_up``.

    This applies only to stream and file handlers. A network handler may switch to another green thread while it holds
    its lock, and a native lock would let that thread in.
    """
    for reference in tuple(getattr(logging, "_handlerList", ())):
        handler = reference()
        if isinstance(handler, logging.StreamHandler) and not isinstance(handler, LogHandler):
            handler.lock = cast(Any, LogLock(backend))


def use_color(settings: LogSettings, stream: TextIO) -> bool:
    """Return True if output to ``stream`` should be coloured."""
    return settings.color == "yes" or (settings.color == "auto" and stream.isatty())


def set_up(settings: LogSettings, backend: Backend, stream: TextIO | None = None) -> None:
    """Configure logging to ``stream`` (default: stderr) according to ``[log]``, replacing the root logger's handlers.

    The handler is also the last resort for unhandled records, even if the app removes it from the root logger.

    Logging gets native locks, which are cheaper than green ones and let functions in native threads
    (``asyncio.to_thread``) log even while a task blocks the hub.
    """
    stream = stream or sys.stderr
    make_lock = functools.partial(LogLock, backend)
    logging._lock = make_lock()  # type: ignore[attr-defined]  # shared by all loggers
    as_text = settings.format == "text" or (settings.format == "auto" and stream.isatty())
    journal = None
    if is_journal_stream(stream, os.environ):
        journal = Journal(backend.original("socket", "socket"), identifier=syslog_identifier())
    handler = LogHandler(stream, make_lock, journal)
    handler.setFormatter(TextFormatter(color=use_color(settings, stream)) if as_text else JsonFormatter())
    handler.addFilter(TaskFilter())
    _protect_own_loggers()
    root = logging.getLogger()
    root.handlers[:] = [handler]
    logging.lastResort = handler
    root.setLevel(settings.root_level)
    for name in LIFECYCLE_LOGGERS:
        logging.getLogger(name).setLevel(logging.NOTSET if settings.level else logging.INFO)
    for chatty in ("amqp", "kombu", "asyncio"):
        logging.getLogger(chatty).setLevel(max(logging.WARNING, root.level))


def log_info_from(settings: LogSettings, packages: Iterable[str]) -> None:
    """Log the INFO lines of these packages too, unless the operator or the project has chosen their level."""
    root = logging.getLogger()
    if settings.level is not None or logging.lastResort not in root.handlers or root.level != logging.WARNING:
        return
    for logger in map(logging.getLogger, packages):
        if logger.level == logging.NOTSET:
            logger.setLevel(logging.INFO)
