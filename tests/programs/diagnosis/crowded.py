"""A Celery project whose tasks do known amounts of work, however little of a core they get."""

import functools
import os
import time

import requests
from celery import Celery

app = Celery("shop", broker=os.environ["BROKER"])
app.conf.task_acks_late = True


def work(seconds):
    until = time.thread_time() + seconds
    while time.thread_time() < until:
        pass


def audited(function):
    @functools.wraps(function)
    def wrapper():
        return function()

    return wrapper


def in_steps():
    for _ in range(15):
        work(0.003)
        time.sleep(0.001)


app.task(name="shop.steps")(in_steps)
app.task(name="shop.green_steps", isolation="green")(in_steps)


@app.task(isolation="process")
def compute():
    work(0.1)


@app.task(isolation="process")
def nap():
    work(0.005)
    time.sleep(0.02)


@app.task(name="shop.blocks", isolation="green")
@audited
def render():
    work(0.2)


@app.task
def stalls():
    work(1.5)


@app.task
def mostly_waits():
    time.sleep(2)
    work(0.2)


@functools.cache
def load_model():
    work(2.5)


@app.task
def warms_up():
    load_model()
    time.sleep(0.1)


@app.task
def deliver(host):
    try:
        requests.get(f"http://{host}/", timeout=30, proxies={"http": ""})
    except requests.ConnectionError:
        return False
    return True
