"""A Celery project whose tasks lose work in ways that their outcomes hardly show."""

import logging
import os
import socket
import time

import redis
import requests
from celery import Celery, signals

app = Celery("shop", broker=os.environ["BROKER"])
app.conf.worker_disable_rate_limits = True  # which makes a section [limit *]
store = redis.Redis.from_url(os.environ["BROKER"])
logger = logging.getLogger(__name__)
connection, _silent_peer = socket.socketpair()
connection.settimeout(0.3)


@app.task
def purge():
    time.sleep(0.1)


def update_index(task):
    try:
        with store.lock("index", timeout=15, sleep=0.01, blocking_timeout=0.05):
            time.sleep(0.1)
    except redis.exceptions.LockError as exc:
        raise task.retry(countdown=3600, exc=exc) from exc


@app.task(bind=True)
def reindex(self):
    update_index(self)


@app.task(bind=True)
def unindex(self):
    update_index(self)


@app.task
def deliver(host):
    requests.get(f"http://{host}/", timeout=30, proxies={"http": ""})


@app.task
def deliver_or_raise(host):
    requests.get(f"http://{host}/", timeout=30, proxies={"http": ""}).raise_for_status()


@app.task
def divide(number):
    return 1 / number


@app.task
def catches():
    try:
        int("")
    except ValueError:
        logger.exception("Gave up")


@app.task(bind=True)
def polls(self):
    raise self.retry(countdown=3600)


@app.task(throws=(KeyError,))
def expects():
    raise KeyError


@app.task
def reads():
    try:
        connection.recv(1)
    except TimeoutError:
        pass
    except Exception:
        logger.exception("Gave up")


@app.task
def audited():
    pass


@signals.task_prerun.connect
def audit(task, **kwargs):
    if task.name == audited.name:
        raise RuntimeError("Working outside of application context")
