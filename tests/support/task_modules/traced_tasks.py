"""An App instrumented with OpenTelemetry and Sentry, as their documentation describes.

The data that they would send is recorded in the journal.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import sentry_sdk
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter, SpanExportResult
from sentry_sdk.transport import Transport

from greenworker import App
from greenworker.tracing.opentelemetry import GreenworkerInstrumentor
from greenworker.tracing.sentry import GreenworkerIntegration
from tests.support.journal import note

app = App("traced")


class Events(Transport):
    def capture_envelope(self, envelope: Any) -> None:
        event = envelope.get_event()
        if event is not None:
            note(event="error", tags=event["tags"], types=[each["type"] for each in event["exception"]["values"]])


class Spans(SpanExporter):
    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        for span in spans:
            note(
                event="span",
                name=span.name,
                status=span.status.status_code.name,
                attributes=dict(span.attributes or {}),
                trace=span.context.trace_id,
                span=span.context.span_id,
                parent=span.parent and span.parent.span_id,
            )
        return SpanExportResult.SUCCESS


provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(Spans()))
trace.set_tracer_provider(provider)
GreenworkerInstrumentor().instrument()
sentry_sdk.init("http://key@127.0.0.1:9/1", transport=Events, integrations=[GreenworkerIntegration()])


@app.task(name="tests.calls")
def calls() -> None:
    add.apply_async((1, 2), link=add.s(3))


@app.task(name="tests.add")
def add(*numbers: int) -> int:
    return sum(numbers)


@app.task(name="tests.retries", bind=True, default_retry_delay=0.0)
def retries(self: Any) -> None:
    if not self.request.retries:
        raise self.retry(exc=KeyError("once"))


@app.task(name="tests.fails", throws=(KeyError,))
def fails(number: int) -> None:
    """Fail concurrently with other instances of this task."""
    sentry_sdk.set_tag("own", number)
    time.sleep(0.05)
    raise KeyError(number) if number < 0 else ValueError(number)
