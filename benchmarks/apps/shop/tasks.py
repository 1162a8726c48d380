"""The measured tasks. Each gets the primary key of a row."""

import requests
from celery import shared_task

from benchmarks.apps.shop.models import Webhook
from benchmarks.work import tally


@shared_task(name="deliver", autoretry_for=(requests.RequestException,), retry_backoff=True)
def deliver(pk: int) -> int:
    webhook = Webhook.objects.get(pk=pk)
    webhook.status = requests.post(webhook.url, json={"id": pk}, timeout=30).status_code
    webhook.save(update_fields=["status"])
    tally.end()
    return webhook.status


@shared_task(name="update")
def update(pk: int) -> int:
    rows = Webhook.objects.filter(pk=pk).update(status=pk)
    tally.end(rows)
    return rows


@shared_task(name="empty")
def empty(pk: int) -> int:
    tally.end()
    return pk
