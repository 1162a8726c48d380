"""A Django project on Celery that imports every installed library for which the worker has a patch."""

import asyncio
import importlib
import os
import sys

import census
import django
from celery import Celery
from django.conf import settings

from greenworker.base.catalog.integrations import INTEGRATIONS

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}},
    CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": os.environ["BACKEND"]}},
)
django.setup()
OTHERS = ["requests", "multiprocessing.managers", "multiprocessing.synchronize", "billiard.synchronize"]
OTHERS += ["billiard.connection"]
for module in [row.module for row in INTEGRATIONS.values()] + OTHERS:
    if module.startswith("geventhttpclient") and "eventlet" in sys.modules:
        continue  # it loads gevent, which would copy eventlet's patches
    if importlib.util.find_spec(module.partition(".")[0]):
        importlib.import_module(module)

app = Celery("proj", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


def take_census():
    asyncio.run(asyncio.to_thread(int))  # some patches wait for their first use
    return census.compare_with_catalog()


@app.task
def in_worker():
    return take_census()


@app.task
def in_child():
    return take_census()
