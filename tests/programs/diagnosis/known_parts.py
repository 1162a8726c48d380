"""A Celery project with Django and SQLAlchemy, whose tasks spend known times on each part."""

import asyncio
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from urllib.parse import urlsplit
from urllib.request import urlopen

import django
import psycopg
import sqlalchemy
from celery import Celery
from django.conf import settings
from django.db import connection

DATABASE = urlsplit(os.environ["DATABASE"])
settings.configure(
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": DATABASE.path[1:],
            "USER": DATABASE.username,
            "PASSWORD": DATABASE.password,
            "HOST": DATABASE.hostname,
            "PORT": DATABASE.port,
        }
    }
)
django.setup()
app = Celery("shop", broker=os.environ["BROKER"])


prepared = ContextVar("prepared")


def prepare_connection(seconds):
    """Make the engine's next connection take ``seconds``. A real one takes an unknown time, among 65 at once."""
    prepared.set((psycopg.connect(os.environ["DATABASE"]), seconds))


def connect_slowly():
    opened, seconds = prepared.get()
    time.sleep(seconds)
    return opened


engine = sqlalchemy.create_engine("postgresql+psycopg://", creator=connect_slowly, poolclass=sqlalchemy.NullPool)
prepare_connection(0.0)
engine.connect().close()  # the first connection asks about the server, while all others wait


def get(host, seconds):
    urlopen(f"http://{host}:{os.environ['PORT']}/{seconds}", timeout=30).close()


@app.task(name="shop.django")
def with_django():
    for _ in range(2):
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_sleep(0.5)")
    get("127.0.0.1", 1.2)
    get("localhost", 0.8)
    time.sleep(1.5)


@app.task(name="shop.sqlalchemy")
def with_sqlalchemy():
    prepare_connection(1.0)
    with engine.connect() as opened:
        opened.execute(sqlalchemy.text("SELECT pg_sleep(2)"))


@app.task(name="shop.threads")
def with_threads():
    started = threading.Barrier(4)  # on a busy event loop, the threads start seconds apart

    def get_together(host):
        started.wait(30)
        get(host, 2.0)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(get_together, ["127.0.0.1"] * 4))


@app.task(name="shop.compute")
def compute():
    for _ in range(8):
        end = time.thread_time() + 0.005
        while time.thread_time() < end:
            pass
        time.sleep(0.25)


@app.task(name="shop.coroutine")
async def coroutine():
    await asyncio.sleep(2)
