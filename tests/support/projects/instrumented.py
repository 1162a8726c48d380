"""A Celery project instrumented with Sentry and OpenTelemetry, as their documentation describes.

The data that they would send is recorded in the file named by PROJECT_JOURNAL.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Sequence
from typing import Any

import sentry_sdk
from celery import Celery, signals
from opentelemetry import trace
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter, SpanExportResult
from sentry_sdk.integrations.celery import CeleryIntegration
from sentry_sdk.transport import Transport

app = Celery("instrumented", broker=os.environ["PROJECT_BROKER"], backend=os.environ["PROJECT_BACKEND"])


def note(**what: Any) -> None:
    """Append one line in a single write."""
    journal = os.open(os.environ["PROJECT_JOURNAL"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    os.write(journal, (json.dumps(what) + "\n").encode())
    os.close(journal)


class Events(Transport):
    """Records the errors that Sentry would send."""

    def capture_envelope(self, envelope: Any) -> None:
        event = envelope.get_event()
        if event is not None:
            errors = [error["type"] for error in event.get("exception", {}).get("values", ())]
            tags = {name for name in event.get("tags", {}) if name.startswith("own-")}
            note(sentry=event["extra"]["celery-job"]["task_name"], errors=errors, tags=sorted(tags))


class Spans(SpanExporter):
    """Records the spans that OpenTelemetry would send."""

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        for span in spans:
            trace_id = span.context.trace_id if span.context else 0
            note(otel=span.name, state=(span.attributes or {}).get("celery.state"), trace=trace_id)
        return SpanExportResult.SUCCESS


@signals.celeryd_init.connect  # type: ignore[untyped-decorator]
def watch_errors(**kwargs: Any) -> None:
    sentry_sdk.init("http://key@127.0.0.1:9/1", transport=Events, integrations=[CeleryIntegration()])


@signals.worker_process_init.connect  # type: ignore[untyped-decorator]
def watch_calls(**kwargs: Any) -> None:
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(Spans()))
    trace.set_tracer_provider(provider)
    CeleryInstrumentor().instrument()  # type: ignore[no-untyped-call]


@app.task(name="fails")  # type: ignore[untyped-decorator]
def fails(number: int) -> None:
    """Fail concurrently with other instances of this task."""
    sentry_sdk.set_tag(f"own-{number}", "set")
    time.sleep(0.05)
    raise ValueError(number)


@app.task(name="calls")  # type: ignore[untyped-decorator]
def calls() -> None:
    """Send another task, which belongs to the same trace."""
    called.delay()


@app.task(name="called")  # type: ignore[untyped-decorator]
def called() -> None:
    """Do nothing."""
