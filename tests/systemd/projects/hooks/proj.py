"""A Celery project whose task mostly waits, and notes where it has run. As a program, it sends until /enough exists."""

import time
from pathlib import Path

import greenlet
from celery import Celery

app = Celery("proj", broker="redis://127.0.0.1:7391/1")


@app.task(name="deliver")
def deliver(number):
    time.sleep(0.3)
    place = "green" if greenlet.getcurrent().parent else "child"
    with Path("/srv/hooks/runs").open("a") as runs:
        runs.write(f"{number} {place}\n")


if __name__ == "__main__":
    sent = 0
    while not Path("/enough").exists():
        deliver.delay(sent)
        sent += 1
        time.sleep(0.15)
    print(sent)
