"""Celery's recipe for a lock, on Django's default cache, where it only concerns one process."""

import os
import time

from celery import Celery
from django.conf import settings
from django.core.cache import cache

settings.configure()
app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"], fixups=())


@app.task
def sync():
    if not cache.add("sync", True):
        return "skipped"
    try:
        time.sleep(0.2)
    finally:
        cache.delete("sync")
    return "done"
