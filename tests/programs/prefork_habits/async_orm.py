"""A Django project whose ordinary tasks use ``sync_to_async`` and the async ORM."""

import asyncio
import os
import threading
from urllib.parse import urlsplit

import django
from asgiref.sync import sync_to_async
from celery import Celery
from django.conf import settings
from django.db import connection, models

url = urlsplit(os.environ["DATABASE"])
address = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "PASSWORD": url.password, "NAME": url.path[1:]}
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **address}})
django.setup()
app = Celery("project", broker=os.environ["BROKER"], backend=os.environ["BROKER"])
together = threading.Barrier(4)
connections = []


class Database(models.Model):
    oid = models.IntegerField(primary_key=True)

    class Meta:
        app_label = "project"
        db_table = "pg_database"


@sync_to_async
def execute(statement):
    with connection.cursor() as cursor:
        connections.append(cursor.connection)
        cursor.execute(statement)
        return cursor.description and cursor.fetchone()[0]


@app.task(name="query")
def query(number, how):
    run = asyncio.run if how == "run" else asyncio.get_event_loop().run_until_complete
    assert run(Database.objects.acount())
    run(execute(f"SET shop.number = {number}"))
    return int(run(execute("SHOW shop.number")))


@app.task(name="meet")
def meet(number, how):
    run = asyncio.run if how == "run" else asyncio.get_event_loop().run_until_complete
    run(sync_to_async(together.wait)(20))
    return number


@app.task(name="leftovers")
def leftovers():
    threads = [each for each in threading.enumerate() if each.name.startswith("sync_to_async")]
    return len(threads) + sum(not each.closed for each in connections)
