"""The time at which a message was sent, which Celery's messages lack.

The property ``timestamp`` has whole seconds. The header has the name under which RabbitMQ can add milliseconds.
"""

from __future__ import annotations

import time
from collections.abc import MutableMapping
from typing import Any

MILLISECONDS_HEADER = "timestamp_in_ms"


def add_timestamp(headers: MutableMapping[str, Any], properties: MutableMapping[str, Any], **rest: Any) -> None:
    """Add the time of sending to a Celery task's message, so that its wait in the queue can be measured.

    Connect this to Celery's signal ``before_task_publish``, wherever tasks are sent.
    """
    headers[MILLISECONDS_HEADER] = milliseconds = time.time_ns() // 1_000_000
    properties["timestamp"] = milliseconds // 1_000
