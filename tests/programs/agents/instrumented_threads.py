"""OpenTelemetry and Sentry both wrap the methods of threads at import, in the order of INSTRUMENTS."""

import os
import queue
import threading
from concurrent.futures import ThreadPoolExecutor

import sentry_sdk
from celery import Celery
from opentelemetry import context
from opentelemetry.instrumentation.threading import ThreadingInstrumentor

for name in os.environ["INSTRUMENTS"].split():
    if name == "sentry":
        sentry_sdk.init(os.environ["SINK_DSN"], send_client_reports=False, server_name="test")
    else:
        ThreadingInstrumentor().instrument()
app = Celery("proj", broker=os.environ["BROKER"], backend=os.environ["BROKER"])


def start_threads():
    """Return which of a thread, a timer and an executor find their starter's value in OpenTelemetry's context."""
    seen = queue.Queue()

    def look(kind):
        seen.put((kind, context.get_value("order")))

    token = context.attach(context.set_value("order", 7))
    threading.Thread(target=look, args=["thread"]).start()
    threading.Timer(0, look, ["timer"]).start()
    with ThreadPoolExecutor() as executor:
        executor.submit(look, "executor")
    context.detach(token)
    values = dict(seen.get(timeout=20) for _ in range(3))
    return [kind for kind, value in values.items() if value == 7]


app.task(name="default")(start_threads)
app.task(name="green", isolation="green")(start_threads)
