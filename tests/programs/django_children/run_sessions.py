"""Tasks for ``with_django`` that were written for a worker in which each run has a session to itself.

With ``TASKS`` in the settings they are Django's tasks, and otherwise Celery's.
"""

import os
import time
from pathlib import Path

from django.conf import settings
from django.core.cache import cache
from django.core.cache.backends.locmem import LocMemCache
from django.db import connection, models, transaction
from shop.models import Order

IS_CELERY = "greenworker" not in str(settings.TASKS) and "django_tasks_db" not in str(settings.TASKS)
if IS_CELERY:
    from celery import shared_task as task
else:
    from django.tasks import task

provider = {"api_key": None}  # as the global of an SDK


class Note(models.Model):
    """Row-level security shows a session the notes of its tenant."""

    tenant = models.IntegerField()

    class Meta:
        app_label = "shop"


def visible_tenants():
    return list(Note.objects.values_list("tenant", flat=True))


@task
def read_notes(tenant):
    """Return what the run sees before and after it has named its tenant. A trigger sets that, or a stored function."""
    before = visible_tenants()
    if tenant % 2:
        Order.objects.create(number=tenant)
    else:
        Order.objects.values_list(models.Func(models.Value(tenant), function="enter_tenant")).first()
    time.sleep(0.05)
    return [before, visible_tenants()]


@task
def session_id(leaves_transaction_open=False):
    Order.objects.count()
    if leaves_transaction_open:
        transaction.set_autocommit(False)
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0]


@task
def query_and_wait(number):
    Order.objects.count()
    Path(f"queried-{number}").touch()
    while not Path("go").exists():
        time.sleep(0.05)


@task
def query_and_sleep(seconds):
    Order.objects.count()
    time.sleep(seconds)


def wait_for(subtask, *args):
    if IS_CELERY:
        return subtask.delay(*args).get(disable_sync_subtasks=False, interval=0.05)
    result = subtask.enqueue(*args)
    while not result.is_finished:
        time.sleep(0.1)
        result.refresh()
    return result.return_value


@task
def grandparent():
    Order.objects.count()
    return wait_for(parent) + 1


@task
def parent():
    Order.objects.count()
    return wait_for(recurse, 1) + 1


@task
def recurse(levels):
    Order.objects.count()
    return 1 if levels == 1 else wait_for(recurse, levels - 1) + 1


@task
def add_credit():
    account = Order.objects.get()
    account.number += 1
    account.save()


@task
def call_as(customer):
    """Record an order for a customer if the call was made with their key."""
    provider["api_key"] = customer
    Order.objects.count()
    if provider["api_key"] == customer:
        Order.objects.create(number=customer)


class BufferedCache(LocMemCache):
    """Writes its entries to a slow store when it is closed."""

    def close(self):
        if (count := self.get("views")) is not None:
            self.clear()
            time.sleep(11)
            Path("views").write_text(str(count))


@task
def count_view():
    cache.set("views", 1)


if os.environ.get("QUERY_AT_IMPORT"):
    Order.objects.count()
