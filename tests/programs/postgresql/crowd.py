"""Tasks and requests of the shop that use the broker while their transactions hold all of a pooler's connections."""

import os
import sys
from pathlib import Path

from django.db import connection, transaction
from shop import app, note

from tests.support.polling import wait_until


@app.task(name="crowd.order")
def order(number):
    try:
        with transaction.atomic():
            Path(f"{number}.begun").touch()
            wait_until(Path("begin").exists, 120.0)
            connection.cursor().execute("SELECT 1")
            wait_until(Path("send").exists, 120.0)
            note.delay(f"{number} sent")
    except Exception as exc:
        note(f"{number} {exc!r}")


@app.task(name="crowd.retried", bind=True)
def retried(self):
    if self.request.retries:
        note("retried")
        return
    with transaction.atomic():
        connection.cursor().execute("SELECT 1")
        self.retry(countdown=0, throw=False)


def request(action):
    """Do what a web process would, which has not used the broker before."""
    with transaction.atomic():
        connection.cursor().execute("SELECT 1")
        if action == "send":
            note.delay("sent")
        elif action == "unique":
            app.task(name="crowd.once", unique="by args for 1h")(os.getpid).delay()
        else:
            app.AsyncResult("id").get()


if __name__ == "__main__":
    request(sys.argv[1])
