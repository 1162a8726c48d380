"""The measured tasks. Each gets the primary key of a row."""

import time
from typing import Any

import httpcore  # noqa: F401 - or httpx would import it in each child, within the measured time
import httpx
import requests
from celery import shared_task
from django.db import connection
from django.db.backends.signals import connection_created

from benchmarks.apps.shop.models import Webhook
from benchmarks.work import tally


@shared_task(name="deliver", autoretry_for=(requests.RequestException,), retry_backoff=True)
def deliver(pk: int) -> int:
    return post_with(requests, pk)


@shared_task(name="deliver_with_httpx", autoretry_for=(httpx.HTTPError,), retry_backoff=True)
def deliver_with_httpx(pk: int) -> int:
    return post_with(httpx, pk)


def post_with(library: Any, pk: int) -> int:
    tally.begin()
    webhook = Webhook.objects.get(pk=pk)
    webhook.status = library.post(webhook.url, json={"id": pk}, timeout=30).status_code
    webhook.save(update_fields=["status"])
    tally.end()
    return webhook.status


def set_timeout(connection: Any, **kwargs: Any) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SET statement_timeout = 30000")


@shared_task(name="deliver_with_receiver")
def deliver_with_receiver(pk: int) -> int:
    connection_created.connect(set_timeout)  # here, so that it affects no other benchmark
    return deliver.run(pk)


@shared_task(name="read_and_wait")
def read_and_wait(pk: int) -> None:
    tally.begin()
    Webhook.objects.get(pk=pk)
    time.sleep(1)
    tally.end()


@shared_task(name="read_raw_and_wait")
def read_raw_and_wait(pk: int) -> None:
    tally.begin()
    with connection.cursor() as cursor:
        cursor.execute("SELECT url FROM shop_webhook WHERE id = %s", (pk,))
        cursor.fetchone()
    time.sleep(1)
    tally.end()


@shared_task(name="update_raw")
def update_raw(pk: int) -> int:
    with connection.cursor() as cursor:
        cursor.execute("UPDATE shop_webhook SET status = %s WHERE id = %s", (pk, pk))
        rows = cursor.rowcount
    tally.end(rows)
    return rows


@shared_task(name="update")
def update(pk: int) -> int:
    rows = Webhook.objects.filter(pk=pk).update(status=pk)
    tally.end(rows)
    return rows


@shared_task(name="empty")
def empty(pk: int) -> int:
    tally.end()
    return pk
