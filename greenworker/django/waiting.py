"""Notices a task that waits for another one. Django's API has no call for that, so such a task polls ``refresh``."""

from __future__ import annotations

import logging
import time
from typing import Any

from greenworker.app.context import current_context
from greenworker.base.observations import report_result_wait
from greenworker.django import records
from greenworker.settings.model import Settings

logger = logging.getLogger(__name__)

WARN_AFTER = 2.0  # seconds of polling, in which another worker would probably have started the task


def note_unfinished(result: Any, settings: Settings) -> None:
    """Note that an unfinished TaskResult was read. Warn if the reader is a task that keeps it from starting."""
    context = current_context()
    if context is None or "task_result" not in context.delivery_info:
        return
    run = context.delivery_info  # See ``DjangoTask.task_result``.
    first_read_at = run.setdefault("first_reads", {})
    now = time.monotonic()
    if result.id not in first_read_at:  # One look is no wait.
        first_read_at[result.id] = now
        return
    report_result_wait()

    has_only_slot = settings.worker.slots.maximum <= (settings.worker.processes or 1)
    is_overdue = result.status == records.Status.READY and now - first_read_at[result.id] >= WARN_AFTER
    if has_only_slot and is_overdue and not run.get("has_warned_of_wait"):
        run["has_warned_of_wait"] = True
        logger.warning(
            "Task %s waits for task %s, but takes the only slot of its worker process, so that one cannot start here. "
            "Unless another worker runs it, the wait never ends. Raise the concurrency with -c, or let the first task "
            "end without waiting",
            run["task_result"].task.module_path,
            result.task.module_path,
        )
