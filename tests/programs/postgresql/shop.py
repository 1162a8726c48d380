"""A Django project whose tasks, Celery's or greenworker's own, join the transactions of its database."""

import os
from urllib.parse import urlsplit

import django
from django.conf import settings
from django.db import connection, transaction

BROKER = os.environ["BROKER"]
URL = urlsplit(BROKER)
DATABASE = {"ENGINE": "django.db.backends.postgresql", "USER": URL.username, "HOST": URL.hostname, "PORT": URL.port}
settings.configure(DATABASES={"default": {**DATABASE, "NAME": os.environ.get("DATABASE", URL.path[1:])}})
django.setup()

if os.environ["KIND"] == "celery":
    from celery import Celery as App
else:
    from greenworker import App

app = App("shop", broker=BROKER)


@app.task(name="shop.note")
def note(text):
    with open("notes", "a") as file:
        print(text, file=file)


@app.task(name="shop.order", bind=True)
def order(self):
    with transaction.atomic():
        connection.cursor().execute("SELECT 1")
        note.delay(f"attempt {self.request.retries}")
        if not self.request.retries:
            raise self.retry(countdown=0)


def checkout():
    with transaction.atomic():
        note.delay("rolled back")
        transaction.set_rollback(True)
    with transaction.atomic():
        note.delay("committed")
        with transaction.atomic():
            note.delay("savepoint")
            transaction.set_rollback(True)
    order.delay()
