"""Reports and reads the progress of Django's tasks. With other backends, there is none."""

from __future__ import annotations

from typing import Any

from greenworker.app.context import current_context
from greenworker.django.backend import Backend

PROGRESS = "PROGRESS"


def report_progress(current: float, total: float, **details: Any) -> None:
    """Store how far the running Django task has come, for ``get_progress``, ``greenworker task`` and the dashboard.

    Does nothing unless greenworker runs the task and keeps results. Raises EncodeError if ``details`` are not JSON.
    """
    context = current_context()
    result = None if context is None else context.delivery_info.get("task_result")
    if result is not None and (backend := _storing_backend(result)):
        task = backend.app.tasks[result.task.module_path]
        task.update_state(state=PROGRESS, meta={"current": current, "total": total, **details})


def get_progress(result: Any) -> dict[str, Any] | None:
    """Return what the task of a TaskResult has last passed to ``report_progress``, or None once that run has ended."""
    backend = _storing_backend(result)
    stored = None if backend is None else backend.app.results.get(result.id)
    return dict(stored.result) if stored is not None and stored.status == PROGRESS else None


def _storing_backend(result: Any) -> Backend | None:
    backend = result.task.get_backend()
    return backend if isinstance(backend, Backend) and backend.supports_get_result else None
