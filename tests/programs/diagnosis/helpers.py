"""A project of either kind (KIND), whose tasks spend their time in helpers and in threads."""

import ctypes
import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

if os.environ["KIND"] == "celery":
    from celery import Celery

    app = Celery("shop", broker=os.environ["BROKER"])
else:
    from greenworker import App

    app = App("shop", broker=os.environ["BROKER"], results="none")

executor = ThreadPoolExecutor(8)


def download():
    while not os.path.exists("go"):
        time.sleep(0.5)


def upload():
    time.sleep(3600)


@app.task(name="shop.fetch")
def fetch():
    for future in [executor.submit(download) for _ in range(3)]:
        future.result()


@app.task(name="shop.publish")
def publish():
    executor.submit(upload).result()


def compute():
    until = time.thread_time() + 0.15
    while time.thread_time() < until:
        statistics.pstdev(range(5_000))


def tidy():
    ctypes.PyDLL(None).usleep(3_000_000)  # it holds the GIL, as gc.collect() does


@app.task(name="shop.report")
def report():
    compute()
    tidy()


@app.task(name="shop.daily", rate_limit=os.environ.get("RATE"))
def daily():
    pass
