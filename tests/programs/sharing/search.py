"""A project whose tasks wait for files, so that a test decides which runs overlap."""

import os
import time
from pathlib import Path

from celery import Celery

app = Celery()
customer = rates = status = theme = None


class Index:
    name = "live"


clients = [Index()]


def hold(gate):
    if gate:
        Path(f"{gate}-reached").touch()
        while not Path(gate).exists():
            time.sleep(0.01)
    time.sleep(0.1)


def index_objects(index, name, gate):
    usual = index.name
    if name:
        index.name = name
    hold(gate)
    if name:
        index.name = usual


@app.task(bind=True)
def build(self, retries=0):
    index_objects(Index, None, None)
    if self.request.retries < retries:
        raise self.retry(countdown=0)
    return os.getpid()


@app.task
def reindex(name, before, gate):
    hold(before)
    index_objects(Index, name, gate)


@app.task
def bill(name, gate=None):
    global customer
    customer = name
    hold(gate)
    return os.getpid()


@app.task
def refresh(gate):
    global rates, status
    status = "refreshing"
    earlier, fetched = rates, {"EUR": 1}
    rates = fetched
    hold(gate)
    if not rates:
        rates = earlier
    status = "idle"
    return os.getpid()


@app.task
def borrow(name):
    client = clients.pop()
    client.user = name
    hold(None)
    client.user = None
    clients.append(client)
    return os.getpid()


@app.task
def render(is_preview):
    global theme
    if is_preview:
        theme = "draft"
        hold(None)
        theme = None
    return os.getpid()


@app.task
def export(name, gate=None):
    os.environ["REGION"] = name
    hold(gate)
    return os.getpid()


@app.task
def fetch():
    hold(None)
    return os.getpid()
