"""The task that the calling code works for. Threads that a task starts inherit it."""

from __future__ import annotations

from contextvars import ContextVar
from types import FrameType
from typing import Any, Protocol

CURRENT: ContextVar[Any] = ContextVar("greenworker_task", default=None)  # ``app/context`` describes its values


class CurrentRun(Protocol):
    """One run of a task in a worker: see ``pool.base.Run``."""

    subject: Any

    @property
    def ended(self) -> bool: ...

    def frame(self) -> FrameType | None: ...


def current_run() -> CurrentRun | None:
    """Return the worker's run, also within a direct or eager call of another task. None outside a worker's tasks."""
    current = CURRENT.get()
    # Asking the object would make a Celery task's request build Celery's own, to which it delegates.
    while hasattr(type(current), "outer"):
        current = current.outer
    return getattr(current, "run", None)
