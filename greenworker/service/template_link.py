"""What a worker's template does once for all its processes, as the parent of prefork's children does.

Each process tells the template when it has connected. The template calls ``ready`` once, and then replies to all.
"""

from __future__ import annotations

import json
import logging
import socket
import threading
from collections.abc import Callable
from typing import Any

from greenworker.service.ipc import TEMPLATE_MESSAGE_BYTES

logger = logging.getLogger(__name__)

CONNECTED = b"connected"
READY_TIMEOUT = 60.0  # seconds for which a process waits for the template before it starts tasks


class ParentDuties:
    """The duties of the template. An App of our own has none."""

    def ready(self) -> Any:
        """Called when the first process has connected. Return a value for all of them, which JSON can encode."""

    def shutdown(self) -> None:
        """Called when the last process has exited."""


class TemplateLink:
    """A process's connection to its template. ``is_postponed`` means that ``ready`` awaits older processes' exit."""

    def __init__(self, descriptor: int, *, is_postponed: bool) -> None:
        self._descriptor = descriptor
        self._is_postponed = is_postponed

    def when_ready(self, call: Callable[[Any], object]) -> None:
        """Invoke ``call`` in another thread with the result of ``ready``. Wait for that, unless it is postponed."""
        thread = threading.Thread(target=self._ask, args=(call,), name="template-link", daemon=True)
        thread.start()
        if not self._is_postponed:
            thread.join(READY_TIMEOUT)
            if thread.is_alive():
                logger.warning("A receiver of worker_ready has not returned within %g s; starting tasks", READY_TIMEOUT)

    def _ask(self, call: Callable[[Any], object]) -> None:
        with socket.socket(fileno=self._descriptor) as link:
            link.settimeout(None)  # it lasts no longer than the template
            try:
                link.send(CONNECTED)
                reply = link.recv(TEMPLATE_MESSAGE_BYTES)
            except ConnectionError:  # the supervisor logs the template's exit
                reply = b""
        call(json.loads(reply) if reply else None)
