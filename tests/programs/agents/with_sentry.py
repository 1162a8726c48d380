import os

import sentry_sdk
from celery import Celery

sentry_sdk.init(os.environ["SINK_DSN"], traces_sample_rate=1.0, send_client_reports=False, server_name="test")
app = Celery("proj", broker=os.environ["BROKER"], backend=os.environ["BROKER"])


def secret():
    return "-".join(["top", "secret"])  # Sentry also sends lines of source code


@app.task
def batched():
    return secret()


@app.task(track_started=True)
def traced():
    return secret()


@app.task
def fails():
    raise ValueError("has breadcrumbs")
