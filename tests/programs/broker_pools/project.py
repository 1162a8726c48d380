"""A Celery project whose tasks need several pooled broker connections at once."""

import os
import time
from concurrent.futures import ThreadPoolExecutor

from celery import Celery

from tests.support.journal import note

app = Celery("project", broker=os.environ["BROKER"])
app.conf.broker_pool_limit = int(os.environ["POOL_LIMIT"])


@app.task(name="pools.control", bind=True)
def control(self):
    with app.connection_or_acquire() as connection:
        time.sleep(0.1)  # lets the other tasks take the rest of the pool
        app.control.revoke("another-task", connection=connection)
    active = app.control.inspect([self.request.hostname], timeout=30).active()
    assert self.request.id in [task["id"] for task in active[self.request.hostname]]
    note(event="end")


@app.task(name="pools.producer")
def producer():
    with app.producer_pool.acquire(block=True):
        time.sleep(0.1)
        app.control.revoke("another-task")
    note(event="end")


@app.task(name="pools.thread")
def thread():
    with app.connection_or_acquire(), ThreadPoolExecutor(1) as threads:
        threads.submit(app.control.revoke, "another-task").result()
    note(event="end")


@app.task(name="pools.hold")
def hold(seconds):
    with app.producer_pool.acquire() as producer:
        note(event="begin", connection=id(producer.connection))
        time.sleep(seconds)
    note(event="end")
