"""Stamps: headers that tag tasks so that they can be revoked together. Written as ``header=value``, as in Celery."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from greenworker.protocol.message import TaskMessage


def stamps_of(message: TaskMessage) -> list[str]:
    """Return the stamps of ``message``."""
    return stamps_in({header: (message.stamps or {}).get(header) for header in message.stamped_headers or ()})


def stamps_in(headers: Mapping[Any, Any]) -> list[str]:
    """Flatten Celery's ``{header: value or list of values}`` into a list of ``header=value``."""
    return [
        f"{header}={value}"
        for header, values in headers.items()
        for value in (values if isinstance(values, (list, tuple, set)) else [values])
    ]
