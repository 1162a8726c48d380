"""greenworker: a task-queue worker that runs tasks in green threads.

Public names are imported lazily. Importing this package must not touch sockets or threads, so that ``python -m
greenworker`` can monkey-patch the standard library first.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from greenworker.app import App, AsyncResult, GroupResult, Signature, Task, shared_task
    from greenworker.app import Signature as signature  # noqa: N813 - Celery's name
    from greenworker.app.middleware import TaskCall, TaskMiddleware, TaskOutcome
    from greenworker.app.signature import chain, chord, chunks, group
    from greenworker.broker.transactions import in_transaction
    from greenworker.errors import (
        BulkError,
        ChordError,
        Ignore,
        MaxRetriesExceededError,
        Reject,
        Retry,
        SoftTimeLimitExceeded,
    )
    from greenworker.protocol.timestamps import add_timestamp
    from greenworker.schedules import crontab

__version__ = "0.13.0"

__all__ = [
    "App",
    "AsyncResult",
    "BulkError",
    "ChordError",
    "GroupResult",
    "Ignore",
    "MaxRetriesExceededError",
    "Reject",
    "Retry",
    "Signature",
    "SoftTimeLimitExceeded",
    "Task",
    "TaskCall",
    "TaskMiddleware",
    "TaskOutcome",
    "__version__",
    "add_timestamp",
    "chain",
    "chord",
    "chunks",
    "crontab",
    "group",
    "in_transaction",
    "shared_task",
    "signature",
]

_LAZY_IMPORTS = {
    "App": "greenworker.app",
    "add_timestamp": "greenworker.protocol.timestamps",
    "Signature": "greenworker.app",
    "signature": "greenworker.app.signature",
    "chain": "greenworker.app.signature",
    "chord": "greenworker.app.signature",
    "chunks": "greenworker.app.signature",
    "group": "greenworker.app.signature",
    "GroupResult": "greenworker.app",
    "ChordError": "greenworker.errors",
    "BulkError": "greenworker.errors",
    "AsyncResult": "greenworker.app",
    "Task": "greenworker.app",
    "TaskCall": "greenworker.app.middleware",
    "TaskMiddleware": "greenworker.app.middleware",
    "TaskOutcome": "greenworker.app.middleware",
    "shared_task": "greenworker.app",
    "Ignore": "greenworker.errors",
    "MaxRetriesExceededError": "greenworker.errors",
    "Reject": "greenworker.errors",
    "Retry": "greenworker.errors",
    "SoftTimeLimitExceeded": "greenworker.errors",
    "in_transaction": "greenworker.broker.transactions",
    "crontab": "greenworker.schedules",
}


def __getattr__(name: str) -> Any:
    if name not in _LAZY_IMPORTS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_LAZY_IMPORTS[name]), name)
