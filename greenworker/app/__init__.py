"""What user code imports: App, Task, Signature, the task context and task results."""

from __future__ import annotations

from greenworker.app.app import App, shared_task
from greenworker.app.context import TaskContext, current_context
from greenworker.app.result import AsyncResult, EagerResult, GroupResult
from greenworker.app.signature import Signature
from greenworker.app.task import Task

__all__ = [
    "App",
    "AsyncResult",
    "EagerResult",
    "GroupResult",
    "Signature",
    "Task",
    "TaskContext",
    "current_context",
    "shared_task",
]
