"""A Celery project with a task that computes and then waits for PostgreSQL."""

import os
import time
from contextlib import closing

import psycopg2
from celery import Celery

app = Celery("queries", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


@app.task(name="tests.query")
def query(computes, waits):
    end = time.process_time() + computes
    while time.process_time() < end:
        pass
    with closing(psycopg2.connect(os.environ["DATABASE"])) as connection:
        connection.cursor().execute("SELECT pg_sleep(%s)", [waits])
    return os.getpid()
