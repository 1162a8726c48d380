import os
from datetime import timedelta

import sentry_sdk
from celery import Celery, schedules, signals
from sentry_sdk.integrations.celery import CeleryIntegration
from sentry_sdk.transport import Transport


class Printed(Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            if item.type == "check_in":
                print(
                    "check-in {monitor_slug} {status} {check_in_id}\n".format(**item.payload.json), end="", flush=True
                )


class Hurried(schedules.schedule):
    """Due every second. Sentry ignores intervals of less than a minute."""

    def is_due(self, last_run_at):
        return self.now() - last_run_at >= timedelta(seconds=1), 1


@signals.beat_init.connect
@signals.celeryd_init.connect
def start_sentry(**kwargs):
    integrations = [CeleryIntegration(monitor_beat_tasks=True)]
    sentry_sdk.init("http://key@127.0.0.1:1/1", transport=Printed, integrations=integrations)


app = Celery("project", broker=os.environ["BROKER"])
app.conf.worker_redirect_stdouts = False
app.conf.beat_schedule = {"report": {"task": "report", "schedule": Hurried(timedelta(minutes=1))}}


@app.task(name="report")
def report():
    pass
