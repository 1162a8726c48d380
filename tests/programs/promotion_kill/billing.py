"""A Celery project with late acks. Each task returns the key with which it has called an API."""

import os
import time

from celery import Celery

from tests.support.journal import note

app = Celery("billing", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
app.conf.task_acks_late = True


class Account:
    key = None

    def call(self, task):
        run = {"id": task.request.id, "task": task.name, "worker": task.request.hostname, "pid": os.getpid()}
        note(event="begin", **run)
        time.sleep(0.2)
        note(event="end", key=self.key, **run)
        return self.key


account = Account()


@app.task(bind=True)
def notify(self, customer):
    api = Account()
    api.key = customer
    return api.call(self)


@app.task(bind=True)
def bill(self, customer):
    api = Account()  # a later release uses the global one
    api.key = customer
    return api.call(self)
