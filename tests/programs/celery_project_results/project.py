import os
import time

from celery import Celery
from celery.exceptions import Ignore

app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
app.conf.update(task_default_queue="shop", task_acks_late=True)


@app.task
def add(x, y):
    return x + y


@app.task
def ask(x):
    return add.delay(x, 1).get(timeout=30)


@app.task
def note(number):
    with open("notes", "a") as notes:
        notes.write(f"{number}\n")


@app.task(bind=True, acks_late=False)
def note_retries(self, number):
    note.run(self.request.retries)
    if not self.request.retries:
        raise self.retry(countdown=0)


def send_replacement(signature):
    signature.apply_async()
    raise Ignore


@app.task(bind=True, acks_late=False)
def linger_after_retry(self, number, how="retry"):
    try:
        if how == "own on_replace":
            self.on_replace = send_replacement
        if how.endswith("replace"):
            self.replace(note.si(1).set(queue="retries") | note.si(2))
        else:
            self.retry(countdown=0, queue="retries", throw=how == "retry")
    finally:
        while not os.path.exists("finish"):
            time.sleep(0.05)
