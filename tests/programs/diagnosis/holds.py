"""A Celery project with tasks that wait, compute, share state or send mail. REPORT_AFTER hastens the warning."""

import os
import smtplib
import time
from urllib.request import ProxyHandler, build_opener

import redis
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


@app.task(name="Send Email [eu]*")
def send_email(host, number):
    with smtplib.SMTP(host, local_hostname="shop", timeout=60) as server:
        server.sendmail("shop@example.org", "customer@example.org", "Hello")


@app.task(name="Send Email [eu] digest")
def send_digest(host, number):
    call(host)


@app.task
def count_and_mail(host, number):
    store = redis.Redis.from_url(os.environ["BROKER"])
    with store, store.lock("counter", timeout=60, blocking_timeout=60, sleep=0.01):
        store.incr("mails")
    send_email(host, number)


@app.task
def compute(host, number):
    until = time.thread_time() + 0.3
    while time.thread_time() < until:
        pass
