"""Warns when a green task waits in pycurl. Its import proves nothing, since kombu and others import it unasked."""

from __future__ import annotations

import logging
import sys
from typing import Any

from greenworker.app.context import worker_context
from greenworker.green import unpatching

logger = logging.getLogger(__name__)


def install(_threads: object) -> None:
    """Replace ``pycurl.Curl``, whose methods cannot be changed, with a subclass."""
    pycurl: Any = sys.modules["pycurl"]

    class Curl(pycurl.Curl):  # type: ignore[misc]
        __module__ = "pycurl"
        __qualname__ = "Curl"
        has_blocked = False  # read by ``blocking_drivers``

        def perform(self) -> Any:
            _warn_once()
            return super().perform()

        def perform_rb(self) -> Any:
            _warn_once()
            return super().perform_rb()

        def perform_rs(self) -> Any:
            _warn_once()
            return super().perform_rs()

    def _warn_once() -> None:
        context = worker_context()
        if context is None or Curl.has_blocked or unpatching.is_undone():
            return
        Curl.has_blocked = True
        logger.warning(
            "Task %s uses pycurl, whose network calls block the event loop. Use requests or httpx, or set "
            "isolation = process for this task",
            context.task,
        )

    pycurl.Curl = Curl
