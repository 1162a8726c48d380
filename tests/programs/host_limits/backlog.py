"""A Celery project whose tasks note their runs in the journal, and make one call each."""

import os
import smtplib
import time

import requests
from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

from tests.support.journal import note

app = Celery("project", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


def call(tag, url=None, preparation=0, calls=1):
    note(tag=tag, event="start")
    try:
        if preparation:
            time.sleep(preparation)
        if url is not None and url.startswith("http"):
            for _ in range(calls):
                requests.get(url, timeout=30).raise_for_status()
        elif url is not None:
            smtplib.SMTP(url, timeout=30).quit()
    except SoftTimeLimitExceeded:
        note(tag=tag, event="end", is_late=True)
    else:
        note(tag=tag, event="end", is_late=False)


for name in "webhook", "patient", "prepared", "hasty", "several", "other", "passer":
    app.task(name=f"tests.{name}", ignore_result=name == "webhook")(call)


@app.task(name="tests.parent")
def parent(tag, mail_server, queue="celery", ahead=5):
    """Keep the only connection to the mail server until a subtask has run, which is behind tasks that need it."""
    with smtplib.SMTP(mail_server, timeout=30):
        for _ in range(ahead):
            app.send_task("tests.patient", (tag, mail_server), queue=queue)
            time.sleep(0.2)  # until its call waits
        app.send_task("tests.patient", (tag,), queue=queue).get(disable_sync_subtasks=False)
