"""A project of either kind (KIND), whose tasks take secrets and are sent again in every way."""

import os
import time

from tests.support.journal import note

if os.environ["KIND"] == "celery":
    from celery import Celery

    app = Celery("shop", broker=os.environ["BROKER"])
else:
    from greenworker import App

    app = App("shop", broker=os.environ["BROKER"], results="none")


@app.task(name="shop.pay", bind=True, autoretry_for=(OSError,), default_retry_delay=0)
def pay(self, how, card):
    if how == "fail" and not os.path.exists("repaired"):
        raise ValueError("broken")
    if how == "checkpoint":
        note(id=self.request.id, event="walking")
        while not os.path.exists("repaired"):
            self.checkpoint(1)
            time.sleep(0.05)
    if not self.request.retries:
        if how == "auto":
            raise OSError("away")
        if how == "retry":
            raise self.retry()
        if how == "park":
            raise self.retry(countdown=3)
        if how == "change":
            raise self.retry(args=("changed", card), kwargs={})
    note(id=self.request.id, event="done", secret=card)


@app.task(name="shop.refresh", bind=True, debounce="3s")
def refresh(self, card):
    note(id=self.request.id, event="done", secret=card)


@app.task(name="shop.login", bind=True, autoretry_for=(OSError,))
def login(self, user, password, **more):
    note(id=self.request.id, event="done", secret=password)


@app.task(name="shop.charge", bind=True, max_retries=0)
def charge(self, how, password, url, card):
    note(id=self.request.id, event="begin")
    while not os.path.exists("go"):
        time.sleep(0.05)
    if os.path.exists("repaired"):
        note(id=self.request.id, event="done", secret=[password, url, card])
    elif how == "retry":
        raise self.retry()
    else:
        raise ValueError(f"{url} has refused {password} for {card}")
