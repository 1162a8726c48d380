"""A Celery project whose tasks wait for PostgreSQL."""

import os
import threading
from contextlib import closing

import psycopg2
from celery import Celery

app = Celery("queries", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


@app.task(name="tests.lock_in_two_threads", isolation="process")
def lock_in_two_threads():
    """Wait in the driver for a lock that another thread releases."""
    url = os.environ["DATABASE"]
    with closing(psycopg2.connect(url)) as first, closing(psycopg2.connect(url)) as second:
        first.cursor().execute("SELECT pg_advisory_xact_lock(1)")
        threading.Timer(0.1, first.commit).start()
        second.cursor().execute("SELECT pg_advisory_xact_lock(1)")
        return type(second).__module__
