"""A project whose tasks fail while the file ``broken`` exists. It is a Celery project, unless KIND says otherwise."""

import os
import time
from contextlib import suppress
from pathlib import Path

from tests.support.journal import note

if os.environ.get("KIND") == "own":
    from greenworker import App

    app = App("shop")
    HOOK = {}
else:
    from celery import Celery

    app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
    HOOK = {"before_start": lambda *args: None}  # any hook takes Celery's tracer instead of the fast path


def work(task, order):
    note(event="run", order=order, attempt=task.request.retries, pid=os.getpid())
    if Path("broken").exists():
        raise KeyError(f"no price for {order}")
    return order


def define(where):
    def task(name, **options):
        return app.task(name=f"{where}.{name}", bind=True, **options)

    @task("early", acks_late=False)
    def early(self, order):
        return work(self, order)

    @task("late", acks_late=True)
    def late(self, order):
        return work(self, order)

    @task("hooked", **HOOK)
    def hooked(self, order):
        return work(self, order)

    @task("retrying", autoretry_for=(KeyError,), max_retries=1, default_retry_delay=0)
    def retrying(self, order):
        return work(self, order)

    @task("slow", time_limit=1)
    def slow(self, order):
        time.sleep(60 if Path("broken").exists() else 0)
        return work(self, order)

    @task("expected", throws=(KeyError,))
    def expected(self, order):
        return work(self, order)


define("green")
define("child")


@app.task(name="shop.secret", bind=True)
def secret(self, order):
    return work(self, order)


@app.task(name="shop.wrap")
def wrap(value):
    return [value]


@app.task(name="shop.hang", acks_late=False)
def hang(order):
    note(event="hang")
    time.sleep(60)


@app.task(name="shop.stubborn")
def stubborn(gate):
    """Catch everything, until the file ``gate`` exists."""
    note(event="stubborn", pid=os.getpid())
    while not Path(gate).exists():
        with suppress(BaseException):
            time.sleep(0.5)


@app.task(name="shop.overtaken", bind=True)
def overtaken(self, gate):
    """End the first attempt only once ``gate`` exists, although its retry is under way."""
    if self.request.retries:
        raise ValueError("the second attempt")
    retry = self.retry(countdown=0, throw=False)
    while not Path(gate).exists():
        time.sleep(0.05)
    raise retry


@app.task(name="shop.parent")
def parent(gate):
    return overtaken.delay(gate).id
