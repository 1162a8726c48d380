import os
from datetime import timedelta

from celery import Celery

REDIS = os.environ.get("REDIS", os.environ["BROKER"])
app = Celery("project", broker=os.environ["BROKER"], backend=REDIS)
app.conf.worker_redirect_stdouts = False
app.conf.redbeat_redis_url = REDIS
app.conf.beat_scheduler = "redbeat.RedBeatScheduler"
app.conf.beat_schedule = {"code": {"task": "note", "schedule": 1, "args": ["code"]}}


@app.task(name="note")
def note(word):
    print(f"ran {word}\n", end="", flush=True)


@app.task(name="add_entry")
def add_entry(word, hours):
    from redbeat import RedBeatSchedulerEntry

    RedBeatSchedulerEntry(
        word, "note", hours * 3600, args=[word], app=app, last_run_at=app.now() - timedelta(days=1)
    ).save()
