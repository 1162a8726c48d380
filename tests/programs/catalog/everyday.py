"""A Celery project that imports the modules in IMPORTS, and has a task that uses some of them."""

import asyncio
import importlib
import os
import subprocess
import sys
import threading
import urllib.request

from celery import Celery

if "django" in os.environ["IMPORTS"]:
    import django.conf
    import django.db

    django.conf.settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}})
    django.setup()
    django.db.connections.all()  # as the import of any model does
for module in os.environ["IMPORTS"].split():
    importlib.import_module(module)

app = Celery("proj", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
app.conf.task_default_queue = os.environ["QUEUE"]


async def fetch_with_aiohttp(url):
    async with sys.modules["aiohttp"].ClientSession(url) as session, session.get("/") as response:
        await response.read()


def work(url):
    thread = threading.Thread(target=subprocess.check_output, args=["cat"], kwargs={"input": b"text"})
    thread.start()
    thread.join()
    asyncio.run(asyncio.to_thread(int))
    if "django.db" in sys.modules:
        sys.modules["django.db"].connection.cursor().execute("SELECT 1")
    if "sqlalchemy" in sys.modules:
        with sys.modules["sqlalchemy"].create_engine("sqlite:///db").connect() as connection:
            connection.exec_driver_sql("SELECT 1")
    if "aiohttp" in sys.modules:
        asyncio.run(fetch_with_aiohttp(url))
    with urllib.request.urlopen(url, timeout=30) as response:
        return response.status


@app.task
def in_worker(url):
    return work(url)


@app.task
def in_child(url):
    return work(url)
