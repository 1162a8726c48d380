"""Tasks that publish, for a Celery project (``celery``) and for greenworker's own App (``app``).

Tasks with a ``gate`` wait for that file before they publish, so that a test can stop the broker first.
"""

import json
import os
import threading
import time
from pathlib import Path

from celery import Celery, group

from greenworker import App
from tests.support.journal import note

celery = Celery("shop", broker=os.environ.get("BROKER"), backend=os.environ.get("BACKEND"))
celery.conf.update(task_send_sent_event=True, **json.loads(os.environ.get("SETTINGS", "{}")))
app = App("shop")


def record(task, event, **more):
    note(id=task.request.id, event=event, **more)


def wait_for(task, gate):
    record(task, "waiting")
    while not Path(gate).exists():
        time.sleep(0.02)
    record(task, "publishing")


def define(app):
    @app.task(name="shop.child", bind=True)
    def child(self, *args):
        record(self, "child")
        return "child"

    @app.task(name="shop.parent", bind=True)
    def parent(self, gate, count=1, queue=None):
        wait_for(self, gate)
        try:
            for _ in range(count):
                child.apply_async(queue=queue)
        except Exception as exc:
            record(self, "error", text=str(exc))
        else:
            record(self, "done")

    @app.task(name="shop.retry", bind=True, time_limit=30)
    def retry(self, gate):
        if self.request.retries:
            return record(self, "done")
        wait_for(self, gate)
        self.send_event("task-progress", percent=50)
        raise self.retry(countdown=0)

    @app.task(name="shop.autoretry", bind=True, autoretry_for=(KeyError,), default_retry_delay=0)
    def autoretry(self, gate):
        if self.request.retries:
            return record(self, "done")
        wait_for(self, gate)
        raise KeyError

    @app.task(name="shop.compute", bind=True)
    def compute(self, gate, count):
        """Let ``count`` threads block the event loop for 20 ms at a time. As many tasks would be started slowly."""

        def spin():
            while not Path(gate).exists():
                end = time.monotonic() + 0.02
                while time.monotonic() < end:
                    pass
                time.sleep(0.001)

        threads = [threading.Thread(target=spin) for _ in range(count)]
        for thread in threads:
            thread.start()
        record(self, "computing")
        for thread in threads:
            thread.join()


define(celery)
define(app)


@app.task(name="shop.unique_child", bind=True, unique="by args for 1h" if "BACKEND" in os.environ else None)
def unique_child(self):
    record(self, "child")


@app.task(name="shop.other_ways", bind=True)
def other_ways(self, gate):
    wait_for(self, gate)
    unique_child.delay()
    app.bulk([("shop.child",)])
    record(self, "done")


@celery.task(name="shop.other_ways", bind=True)
def other_ways_in_celery(self, gate):
    wait_for(self, gate)
    with celery.producer_pool.acquire(block=True) as producer:
        celery.send_task("shop.child", producer=producer)
    group(celery.signature("shop.child")).delay()
    record(self, "done")


@celery.task(name="shop.last", bind=True)
def last(self, *args):
    record(self, "done")
    return "last"


@celery.task(name="shop.replace", bind=True)
def replace(self, gate):
    wait_for(self, gate)
    raise self.replace(last.s())


@celery.task(name="shop.replace_with_chord", bind=True)
def replace_with_chord(self, gate):
    wait_for(self, gate)
    raise self.replace(group(celery.signature("shop.child") for _ in range(2)) | last.s())


@celery.task(name="shop.replace_elsewhere", bind=True)
def replace_elsewhere(self):
    raise self.replace(last.s().set(queue="later"))


@celery.task(name="shop.retry_then_fail", bind=True)
def retry_then_fail(self):
    if self.request.retries:
        raise ValueError("second run")
    try:
        raise self.retry(countdown=0)
    finally:
        time.sleep(0.3)  # long enough for the retry to finish first


@celery.task(name="shop.unsendable_retry", bind=True)
def unsendable_retry(self):
    raise self.retry(countdown=0, headers={"unsendable": object()})
