"""OpenTelemetry instrumentation: spans for each send, each run and the tasks that follow it, in one trace.

    from greenworker.tracing.opentelemetry import GreenworkerInstrumentor

    GreenworkerInstrumentor().instrument()

``opentelemetry-instrument`` discovers it automatically. It leaves the tasks of a Celery project to OpenTelemetry's
Celery instrumentation, if that is loaded.

Spans and attributes have the same names as in OpenTelemetry's Celery instrumentation, so existing dashboards show
greenworker's tasks too, and a trace continues from one to the other.

Retries and linked tasks are sent in the background, where no span is current. They find their parent span by the id of
the preceding task.
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping, MutableMapping
from contextvars import ContextVar
from typing import Any

from opentelemetry import context, propagate, trace
from opentelemetry.instrumentation.instrumentor import BaseInstrumentor
from opentelemetry.trace import Span, SpanKind, Status, StatusCode

import greenworker
from greenworker import signals

MAX_SPANS = 10_000  # spans of runs that other tasks may follow, and of sends in progress

RUN_SPAN: ContextVar[Span | None] = ContextVar("greenworker_span", default=None)  # the current task's span


class GreenworkerInstrumentor(BaseInstrumentor):
    """``instrument`` takes an optional ``tracer_provider`` (default: the global one). ``uninstrument`` undoes it."""

    def instrumentation_dependencies(self) -> Collection[str]:
        """See BaseInstrumentor."""
        return ("greenworker",)

    def _instrument(self, **options: Any) -> None:
        self._tracer = trace.get_tracer("greenworker", greenworker.__version__, options.get("tracer_provider"))
        self._runs: OrderedDict[str, Span] = OrderedDict()
        self._calls: OrderedDict[str, Span] = OrderedDict()
        for signal, receiver in self._receivers().items():
            signal.connect(receiver, weak=False)

    def _uninstrument(self, **options: Any) -> None:
        for signal, receiver in self._receivers().items():
            signal.disconnect(receiver)

    def _receivers(self) -> Mapping[signals.Signal, Callable[..., None]]:
        return {
            signals.before_task_publish: self._before_publish,
            signals.after_task_publish: self._after_publish,
            signals.task_prerun: self._on_prerun,
            signals.task_retry: self._on_retry,
            signals.task_failure: self._on_failure,
            signals.task_postrun: self._on_postrun,
        }

    # --- in the sender ------------------------------------------------------------------------------------------

    def _before_publish(self, sender: str, headers: MutableMapping[str, Any], routing_key: str, **_: Any) -> None:
        if _celery_is_instrumented():
            return
        preceding = None
        if not trace.get_current_span().get_span_context().is_valid:
            preceding = self._runs.get(headers["id"]) or self._runs.get(headers.get("parent_id") or "")
        parent = None if preceding is None else trace.set_span_in_context(preceding)
        attributes = {
            "celery.action": "apply_async",
            "celery.task_name": sender,
            "messaging.message.id": headers["id"],
            "messaging.destination": routing_key,
        }
        span = self._tracer.start_span(f"apply_async/{sender}", parent, SpanKind.PRODUCER, attributes)
        propagate.inject(headers, trace.set_span_in_context(span, parent))
        _remember(self._calls, headers["id"], span)

    def _after_publish(self, headers: Mapping[str, Any], **_: Any) -> None:
        span = self._calls.pop(headers["id"], None)
        if span is not None:
            span.end()

    # --- in the worker, in the task's slot ----------------------------------------------------------------------

    def _on_prerun(self, task: Any, task_id: str, **_: Any) -> None:
        if _celery_is_instrumented():
            return
        request = task.request
        parent = propagate.extract(request.headers)
        attributes = {
            "celery.action": "run",
            "celery.task_name": task.name,
            "celery.hostname": request.hostname or "",
            "celery.retries": request.retries,
            "messaging.message.id": task_id,
            "messaging.destination": request.delivery_info.get("routing_key") or "",
        }
        span = self._tracer.start_span(f"run/{task.name}", parent, SpanKind.CONSUMER, attributes)
        RUN_SPAN.set(span)
        _remember(self._runs, task_id, span)
        context.attach(trace.set_span_in_context(span, parent))  # never detached: each run has its own context

    def _on_retry(self, reason: Any, **_: Any) -> None:
        span = RUN_SPAN.get()
        if span is not None:
            span.set_attribute("celery.retry.reason", str(reason))

    def _on_failure(self, sender: Any, exception: BaseException, **_: Any) -> None:
        span = RUN_SPAN.get()
        if span is not None and not isinstance(exception, tuple(sender.throws or ())):
            span.record_exception(exception)
            span.set_status(Status(StatusCode.ERROR, str(exception)))

    def _on_postrun(self, state: str | None, **_: Any) -> None:
        span = RUN_SPAN.get()
        if span is not None:
            span.set_attribute("celery.state", state or "")
            span.end()


def _celery_is_instrumented() -> bool:
    """Return whether this process serves a Celery project whose sends and runs already get spans."""
    return "greenworker.celery_compat.app" in sys.modules and "opentelemetry.instrumentation.celery" in sys.modules


def _remember(spans: OrderedDict[str, Span], task_id: str, span: Span) -> None:
    """Store a span, evicting the oldest: sends that were never confirmed, and old runs."""
    spans[task_id] = span
    if len(spans) > MAX_SPANS:
        spans.popitem(last=False)
