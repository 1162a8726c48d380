"""A Celery project with a task for each reason for which the worker holds back a backlog."""

import os
import smtplib
from urllib.parse import urlsplit
from urllib.request import ProxyHandler, build_opener

import redis
from celery import Celery

app = Celery("shop", broker=os.environ["BROKER"])

if "DATABASE" in os.environ:
    import django
    from django.conf import settings
    from django.db import connection, transaction

    url = urlsplit(os.environ["DATABASE"])
    server = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "NAME": url.path[1:]}
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **server}})
    django.setup()


class Api:
    customer = None


def call(host):
    build_opener(ProxyHandler({})).open(f"http://{host}/", timeout=60).close()


@app.task
def ask(host, number):
    call(host)


@app.task
def charge(host, number):
    Api.customer = number
    call(host)
    return Api.customer


@app.task(name="Send Email [eu]*")
def send_email(host, number):
    with smtplib.SMTP(host, local_hostname="shop", timeout=60) as server:
        server.sendmail("shop@example.org", "customer@example.org", "Hello")


@app.task(name="Send Email [eu] digest")
def send_digest(host, number):
    call(host)


@app.task
def sync(host, number):
    store = redis.Redis.from_url(os.environ["BROKER"])
    with store, store.lock("sync", timeout=60, blocking_timeout=60, sleep=0.01):
        call(host)


@app.task
def count_and_mail(host, number):
    store = redis.Redis.from_url(os.environ["BROKER"])
    with store, store.lock("counter", timeout=60, blocking_timeout=60, sleep=0.01):
        store.incr("mails")
    send_email(host, number)


@app.task
def export(host, number):
    rows = b"x" * (20 << 20)
    call(host)
    return len(rows)


@app.task
def book(host, number):
    with transaction.atomic():
        connection.cursor().execute("SELECT 1")
        call(host)


@app.task
def compute(host, number):
    while True:
        pass
