"""Observes the warnings and errors that a task logs."""

from __future__ import annotations

import logging
import queue
import sys
from typing import Any

from greenworker.base.observations import (
    Caught,
    ReceiverFailed,
    current_report,
    report_swallowed,
)
from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks
from greenworker.integrations.calls.observer import (
    failure_in,
    guarded,
)

# Loggers whose errors say nothing about the run. Celery goes on after a signal's receiver has failed, and some projects
# have one that always does. ``warnings.warn`` is about the code, even if it stands in an ``except`` block.
IGNORED_LOGGERS = ("greenworker.", "celery.utils.dispatch.", "py.warnings")
RECEIVER_LOGGERS = ("celery.utils.dispatch.signal", "greenworker.signals")  # the receiver is their first argument


def _filter_record(original: Method, log: logging.Logger, /, record: logging.LogRecord) -> Any:
    """A handler would miss the loggers that do not propagate, and would turn ``logging.basicConfig`` off."""
    _note_record(log, record)
    return original(log, record)


@guarded
def _note_record(log: logging.Logger, record: logging.LogRecord) -> None:
    level = record.levelno or 0
    if level >= logging.WARNING and not str(log.name).startswith(IGNORED_LOGGERS):
        error = sys.exception()
        is_harmless = isinstance(error, queue.Full)  # urllib3 warns when it closes a surplus connection
        if error is not None and not is_harmless and (report := current_report()) is not None:
            report(Caught(type(error).__name__, failure_in(error)))
        if level >= logging.ERROR:
            report_swallowed(is_retry=False)
    elif level >= logging.ERROR and log.name in RECEIVER_LOGGERS and (report := current_report()) is not None:
        receiver = record.args[0] if isinstance(record.args, tuple) else None
        name = getattr(receiver, "__qualname__", type(receiver).__name__)
        report(ReceiverFailed(f"{name} raised {type(sys.exception()).__name__}"))


def install() -> None:
    install_hooks("logging", MethodHook("Logger", "filter", _filter_record, ("record",)))
