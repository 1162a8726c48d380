"""More tasks for the project ``with_django``. If SINK is set, Sentry and OpenTelemetry are set up at import."""

import os
import time
import urllib.request
from pathlib import Path

from celery import shared_task
from django.db import connection, transaction
from shop.models import Order

from tests.support.journal import note

Order.objects.exists()  # a connection, or a pool, that the children must not share

if "SINK" in os.environ:
    import sentry_sdk
    from opentelemetry import trace
    from opentelemetry.instrumentation.celery import CeleryInstrumentor
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult

    class Exporter(SpanExporter):
        def export(self, spans):
            names = " ".join(span.name for span in spans)
            urllib.request.urlopen(f"http://{os.environ['SINK']}/spans", names.encode(), timeout=30).close()
            return SpanExportResult.SUCCESS

    sentry_sdk.init(f"http://key@{os.environ['SINK']}/1")
    trace.set_tracer_provider(TracerProvider())
    trace.get_tracer_provider().add_span_processor(BatchSpanProcessor(Exporter()))
    CeleryInstrumentor().instrument()


def hold(gate):
    with transaction.atomic():
        Order.objects.exists()
        note(event="holding", pid=os.getpid())
        while not Path(gate).exists():
            time.sleep(0.02)


@shared_task(name="tests.hold_in_child")
def hold_in_child(gate):
    hold(gate)


@shared_task(name="tests.hold_in_worker", isolation="green")
def hold_in_worker(gate):
    hold(gate)


@shared_task(name="tests.session")
def session():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0]


@shared_task(name="tests.fail")
def fail(number):
    raise ValueError(f"order {number} of {Order.objects.count()}")
