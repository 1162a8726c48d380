import os
import time
from pathlib import Path

from celery import Celery

app = Celery("jobs", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


def steps(self, gate):
    self.update_state(state="PROGRESS", meta={"current": 1, "total": 4, "file": "<b>secret"})
    while not Path(gate).exists():
        time.sleep(0.01)


app.task(name="jobs.steps_green", bind=True)(steps)
app.task(name="jobs.steps_process", bind=True)(steps)
