"""A Django project that prepares each new connection with the driver's own cursor."""

import os
from urllib.parse import urlsplit

import django
from celery import Celery
from django.conf import settings
from django.db import connection
from django.db.backends.signals import connection_created
from django.dispatch import receiver

address = urlsplit(os.environ["DATABASE"])
database = {"NAME": address.path.lstrip("/"), "USER": address.username, "HOST": address.hostname, "PORT": address.port}
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}})
django.setup()
app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


@receiver(connection_created)
def set_timeout(connection, **rest):
    with connection.connection.cursor() as cursor:
        cursor.execute("SET statement_timeout = 30000")


@app.task(name="tests.query")
def query():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_sleep(0.3)")
    connection.close()  # so that examined runs call the receiver too
    return os.getpid()
