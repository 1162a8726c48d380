"""A Celery project with tasks that wait, compute or share state. REPORT_AFTER hastens the warning."""

import os
import time
from urllib.request import ProxyHandler, build_opener

from celery import Celery

from greenworker.control import holds

app = Celery("shop", broker=os.environ["BROKER"])
holds.REPORT_AFTER = float(os.environ.get("REPORT_AFTER", holds.REPORT_AFTER))


class Api:
    customer = None


def call(host):
    build_opener(ProxyHandler({})).open(f"http://{host}/", timeout=60).close()


@app.task
def ask(host, number):
    call(host)
    return os.getpid()


@app.task
def charge(host, number):
    Api.customer = number
    call(host)
    return os.getpid(), Api.customer


@app.task
def compute(host, number):
    until = time.thread_time() + 0.3
    while time.thread_time() < until:
        pass
