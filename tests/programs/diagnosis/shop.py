"""A project of either kind (KIND), with a task that is routed to a queue that the tests' workers do not consume."""

import os
import time

if os.environ["KIND"] == "celery":
    from celery import Celery
    from celery.exceptions import Reject

    app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ.get("BACKEND"))
    app.conf.task_routes = {"shop.mail": {"queue": "mail"}}
    mail_options = {}
else:
    from greenworker import App, Reject

    app = App("shop", broker=os.environ["BROKER"], results=os.environ.get("BACKEND", "none"))
    mail_options = {"queue": "mail"}


@app.task(name="shop.mail", **mail_options)
def mail():
    pass


@app.task(name="shop.echo")
def echo(value):
    return value


@app.task(name="shop.fail")
def fail(text):
    raise ValueError(text)


@app.task(name="shop.retry", bind=True)
def retry(self, countdown):
    raise self.retry(exc=ConnectionError("no answer"), countdown=countdown)


@app.task(name="shop.reject", acks_late=True)
def reject():
    raise Reject("not for us", requeue=False)


@app.task(name="shop.hold")
def hold(until):
    while not os.path.exists(until):
        time.sleep(0.02)
    return "released"


@app.task(name="shop.spin")
def spin(seconds):
    end = time.process_time() + seconds
    while time.process_time() < end:
        pass
