import os
import time

from celery import Celery

app = Celery("proj", broker=os.environ["BROKER"], backend=os.environ["BROKER"])


@app.task(acks_late=True)
def late(seconds):
    time.sleep(seconds)


@app.task
def early(seconds):
    time.sleep(seconds)
