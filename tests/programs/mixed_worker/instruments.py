"""Sets up Sentry and OpenTelemetry in ``worker_process_init``, and notes what they would send."""

import json
import os
from contextvars import ContextVar

import sentry_sdk
from celery.signals import worker_process_init, worker_process_shutdown
from opentelemetry import trace
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter, SpanExportResult
from sentry_sdk.integrations.celery import CeleryIntegration
from sentry_sdk.transport import Transport

region = ContextVar("region")


def note(event, **details):
    with open("notes", "a") as notes:
        notes.write(json.dumps({"event": event, "pid": os.getpid(), **details}) + "\n")


class Errors(Transport):
    def capture_envelope(self, envelope):
        event = envelope.get_event()
        if event is not None:
            errors = [error["value"] for error in event.get("exception", {}).get("values", ())]
            tags = event.get("tags", {})
            note("error", errors=errors, region=tags.get("region"), number=tags.get("number"))


class Spans(SpanExporter):
    def export(self, spans):
        for span in spans:
            note("span", id=span.attributes["messaging.message.id"], state=span.attributes["celery.state"])
        return SpanExportResult.SUCCESS


@worker_process_init.connect
def set_up(**kwargs):
    sentry_sdk.init(
        "http://key@127.0.0.1:9/1",
        transport=Errors,
        auto_enabling_integrations=False,
        integrations=[CeleryIntegration()],
    )
    sentry_sdk.set_tag("region", "eu")
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(Spans()))
    trace.set_tracer_provider(provider)
    CeleryInstrumentor().instrument()
    region.set("eu")
    note("init")


@worker_process_shutdown.connect
def shut_down(**kwargs):
    note("shutdown")
