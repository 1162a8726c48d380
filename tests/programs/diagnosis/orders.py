"""A project of either kind (KIND), whose orders send a webhook for each customer."""

import os
import time
from contextlib import suppress
from pathlib import Path

if os.environ["KIND"] == "celery":
    from celery import Celery

    app = Celery("shop", broker=os.environ["BROKER"])
else:
    from greenworker import App

    app = App("shop", broker=os.environ["BROKER"], results="none")


@app.task(name="shop.order")
def order(customer):
    webhook.apply_async((customer,), priority=3)


@app.task(name="shop.webhook", bind=True, max_retries=1)
def webhook(self, customer):
    if customer.startswith("broken"):
        raise self.retry(exc=ConnectionError(f"no answer from {customer}"), countdown=0)
    return f"sent to {customer}"


@app.task(name="shop.resize")
def resize(picture):
    return os.getpid()


@app.task(name="shop.ping")
def ping():
    pass


@app.task(name="shop.nap")
def nap(customer, seconds):
    time.sleep(seconds)


@app.task(name="shop.stubborn")
def stubborn():
    Path("stubborn").touch()
    while True:
        with suppress(BaseException):
            time.sleep(60)
