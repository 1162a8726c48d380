"""A project of the kind that $KIND names, whose senders and worker read what they know from $PROJECT."""

import json
import os
import time

from tests.support.journal import note

KIND = os.environ["KIND"]
GIVEN = json.loads(os.environ["PROJECT"])


def hold():
    note(event="start", id="hold")
    time.sleep(600)


if KIND == "django":  # this module is its settings
    SECRET_KEY = "test"
    INSTALLED_APPS = ["greenworker.django"]
    TASKS = {"default": {"BACKEND": "greenworker.django.Backend", "OPTIONS": {"broker": GIVEN["broker"]}}}
elif KIND == "own":
    from greenworker import App

    app = App("project", broker=GIVEN["broker"], results=GIVEN.get("results"))
    app.task(name="tests.hold")(hold)
else:
    from celery import Celery, signals

    from greenworker.protocol.signing import sign_before_publish

    app = Celery("project", broker=GIVEN["broker"], backend=GIVEN.get("results"))
    app.conf.update(GIVEN.get("conf", {}))
    app.task(name="tests.hold")(hold)

    @signals.before_task_publish.connect
    def before_publish(body, headers, properties, **rest):
        if "error" in GIVEN:
            raise SystemExit(GIVEN["error"])
        if "key" in GIVEN:
            sign_before_publish(body, headers, properties, key=GIVEN["key"])
        if "results" in GIVEN:
            app.backend.store_result(headers["id"], None, "SENT")
