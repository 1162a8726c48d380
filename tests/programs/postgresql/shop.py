"""A Django project whose tasks, Celery's or greenworker's own, join the transactions of its database."""

import asyncio
import os
from urllib.parse import urlsplit

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection, transaction

BROKER = os.environ["BROKER"]
URL = urlsplit(BROKER)
ENGINE = os.environ.get("ENGINE", "django.db.backends.postgresql")
DATABASE = {"ENGINE": ENGINE, "USER": URL.username, "HOST": URL.hostname, "PORT": URL.port}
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


def send_in_transactions(name):
    for is_rolled_back in True, False:
        with transaction.atomic():
            note.delay("rolled back" if is_rolled_back else name)
            transaction.set_rollback(is_rolled_back)


@app.task(name="shop.in_threads")
async def in_threads():
    await asyncio.to_thread(send_in_transactions, "to_thread")
    await sync_to_async(send_in_transactions, thread_sensitive=False)("sync_to_async")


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
    in_threads.delay()
