"""Sentry integration: each task run has its own scope, and errors are tagged with their task.

    import sentry_sdk
    from greenworker.tracing.sentry import GreenworkerIntegration

    sentry_sdk.init(DSN, integrations=[GreenworkerIntegration()])

Errors are reported as with Celery: exceptions in the task's ``throws`` and retries are not. They belong to the caller's
trace. For spans, use OpenTelemetry, whose spans Sentry also accepts.
"""

from __future__ import annotations

from collections.abc import MutableMapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any

import sentry_sdk
from sentry_sdk.integrations import Integration

from greenworker import signals
from greenworker.errors import Reject

SCOPE: ContextVar[AbstractContextManager[Any] | None] = ContextVar("greenworker_scope", default=None)


class GreenworkerIntegration(Integration):
    """Pass an instance to ``sentry_sdk.init``."""

    identifier = "greenworker"

    @staticmethod
    def setup_once() -> None:
        """See Integration."""
        signals.before_task_publish.connect(_before_publish, weak=False)
        signals.task_prerun.connect(_on_prerun, weak=False)
        signals.task_failure.connect(_on_failure, weak=False)
        signals.task_postrun.connect(_on_postrun, weak=False)


def _before_publish(headers: MutableMapping[str, Any], **_: Any) -> None:
    trace_headers = {"sentry-trace": sentry_sdk.get_traceparent(), "baggage": sentry_sdk.get_baggage()}
    headers.update((name, value) for name, value in trace_headers.items() if value)


def _on_prerun(task: Any, task_id: str, **_: Any) -> None:
    request = task.request
    queue, retries = request.queue, request.retries

    def name_task(event: Any, hint: Any) -> Any:
        event.setdefault("tags", {}).update({"task": task.name, "task_id": task_id, "queue": queue})
        event.setdefault("contexts", {})["task"] = {"name": task.name, "id": task_id, "retries": retries}
        return event

    manager = sentry_sdk.isolation_scope()
    scope = manager.__enter__()  # exited in ``_on_postrun``, which is called for every started run
    SCOPE.set(manager)
    scope.clear_breadcrumbs()
    scope.set_transaction_name(task.name, source="task")
    scope.add_event_processor(name_task)
    sentry_sdk.continue_trace(dict(request.headers))


def _on_failure(sender: Any, exception: BaseException, **_: Any) -> None:
    if not isinstance(exception, (Reject, *(sender.throws or ()))):
        sentry_sdk.capture_exception(exception)


def _on_postrun(**_: Any) -> None:
    manager = SCOPE.get()
    if manager is not None:
        SCOPE.set(None)
        manager.__exit__(None, None, None)
