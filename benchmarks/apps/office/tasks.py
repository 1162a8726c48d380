"""The measured tasks. Each gets its own number, and notes its run time, negated if it fails."""

import functools
import time
from collections.abc import Callable
from typing import Any

import requests
from celery import shared_task
from django.conf import settings
from django.db import IntegrityError, connection, transaction
from django.db.models import Func, Max, TextField

from benchmarks.apps.office.models import Invoice, Product
from benchmarks.work import tally

INVOICE_TRIES = 10


def measured_task(body: Callable[[int], None]) -> Any:
    @functools.wraps(body)
    def run(number: int) -> None:
        tally.begin()
        started, sign = time.monotonic(), -1
        try:
            body(number)
            sign = 1
        finally:
            tally.note(sign * (time.monotonic() - started))
            tally.end()

    return shared_task(name=body.__name__)(run)


def read_and_compute(times: int, seconds: float) -> None:
    """Alternate between a short query and ``seconds`` of CPU time."""
    for _ in range(times):
        Product.objects.get(pk=2)
        until = time.thread_time() + seconds
        while time.thread_time() < until:
            pass


@measured_task
def invoice(number: int) -> None:
    read_and_compute(5, 0.001)
    for tries in range(1, INVOICE_TRIES + 1):
        try:
            with transaction.atomic():
                last = Invoice.objects.aggregate(last=Max("number"))["last"]
                Invoice.objects.create(number=(last or 0) + 1)
        except IntegrityError:  # another task took that number first
            if tries == INVOICE_TRIES:
                raise
        else:
            return


@measured_task
def stock(number: int) -> None:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL lock_timeout = '1s'")
        product = Product.objects.select_for_update().get(pk=1)
        read_and_compute(10, 0.005)
        product.stock -= 1
        product.save()


@measured_task
def report(number: int) -> None:
    read_and_compute(4, 0.002)


@measured_task
def partner(number: int) -> None:
    requests.post(settings.SERVER_URL, timeout=10).raise_for_status()


@measured_task
def crawl(number: int) -> None:
    requests.get(settings.SERVER_URL, timeout=10)
    if number % 10 in (2, 5, 9):
        raise LookupError(f"link {number} is dead")


@measured_task
def query(number: int) -> None:
    Product.objects.annotate(slept=Func(0.2, function="pg_sleep", output_field=TextField())).get(pk=1)


@measured_task
def lookup(number: int) -> None:
    read_and_compute(5, 0)
