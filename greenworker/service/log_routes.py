"""Tells whether a log record reaches a handler of the project before it reaches ours, at the root logger."""

from __future__ import annotations

import logging


def has_handlers(logger: logging.Logger) -> bool:
    """Return whether the logger itself has a handler that does something."""
    return any(not isinstance(handler, logging.NullHandler) for handler in logger.handlers)


def is_handled_below_root(name: str) -> bool:
    """Return whether that logger has a handler, or one of its ancestors other than the root."""
    logger: logging.Logger | None = logging.getLogger(name)
    while logger is not None and logger is not logging.root:
        if has_handlers(logger):
            return True
        logger = logger.parent
    return False


def spare_handled() -> None:
    """Do not repeat what the project's own handlers print while it starts. Celery has no handler at that time."""
    if logging.lastResort is not None:
        logging.lastResort.addFilter(_is_unhandled)


def stop_sparing_handled() -> None:
    """Undo ``spare_handled``. Idempotent."""
    if logging.lastResort is not None:
        logging.lastResort.removeFilter(_is_unhandled)


def _is_unhandled(record: logging.LogRecord) -> bool:
    return not is_handled_below_root(record.name)
