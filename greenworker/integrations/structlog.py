"""Detects that structlog logs local variables because of rich, which earlier versions of greenworker installed."""

from __future__ import annotations

import logging
import sys
from typing import Any


def structlog_warnings() -> list[str]:
    """Return a warning if a console renderer that is in use shows locals. Call once logging is set up."""
    dev: Any = sys.modules.get("structlog.dev")
    if getattr(dev, "rich", None) is None:
        return []
    structlog = sys.modules["structlog"]
    processors = list(structlog.get_config()["processors"])
    chains = [processors]
    for logger in [logging.root, *logging.root.manager.loggerDict.values()]:
        for handler in getattr(logger, "handlers", ()):
            if isinstance(formatter := handler.formatter, structlog.stdlib.ProcessorFormatter):
                own = getattr(formatter, "processors", None) or [formatter.processor]  # before structlog 21.3
                chains += [[*processors, *own], [*(formatter.foreign_pre_chain or ()), *own]]
    if not any(_shows_locals(structlog, chain) for chain in chains):
        return []
    return [
        "structlog's ConsoleRenderer logs the local variables of every traceback, including secrets, because rich is "
        "installed. greenworker no longer needs rich: uninstall it, or pass exception_formatter="
        "structlog.dev.RichTracebackFormatter(show_locals=False). Then rotate the secrets that were logged"
    ]


def _shows_locals(structlog: Any, chain: list[Any]) -> bool:
    if not chain or not isinstance(chain[-1], structlog.dev.ConsoleRenderer):
        return False
    if structlog.processors.format_exc_info in chain:  # the renderer then only gets text
        return False
    formatter = getattr(chain[-1], "_exception_formatter", None)  # it has a public name only since structlog 25.5
    return bool(getattr(formatter, "show_locals", formatter is structlog.dev.rich_traceback))
