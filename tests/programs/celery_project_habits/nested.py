import os
import time

from celery import Celery

app = Celery("proj", broker=os.environ["BROKER"], backend=os.environ["BROKER"])


@app.task
def send_endless(name):
    return app.tasks[name].delay().id


def endless():
    time.sleep(600)


app.task(name="default")(endless)
app.task(name="green", isolation="green")(endless)
app.task(name="own limit", time_limit=1)(endless)
