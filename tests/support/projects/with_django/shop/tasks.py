"""Typical tasks of a Django project."""

import time

from celery import shared_task
from celery.exceptions import SoftTimeLimitExceeded
from django.db import connection, transaction

from shop.models import Order


@shared_task
def place_order(number, page=0.0):
    """Use the ORM, wait ``page`` seconds as if for a web page, and use the ORM again."""
    order = Order.objects.create(number=number)
    time.sleep(page)
    return Order.objects.get(pk=order.pk).number


@shared_task
def move_order(number):
    """Open nested transactions on two databases."""
    names = ("default", "archive") if number % 2 else ("archive", "default")
    with transaction.atomic(using=names[0]):
        Order.objects.using(names[0]).create(number=number)
        with transaction.atomic(using=names[1]):
            Order.objects.using(names[1]).create(number=number)
    return number


@shared_task
def forget_transaction(number):
    """Begin a transaction and leave it open, like a generator that is never exhausted."""
    transaction.atomic().__enter__()
    Order.objects.create(number=number)
    return Order.objects.filter(number=number).count()


@shared_task
def count_slowly(seconds=60):
    """Use the ORM after a soft time limit has interrupted a query inside a transaction."""
    try:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SELECT pg_sleep(%s)", (seconds,))
    except SoftTimeLimitExceeded:
        return Order.objects.filter(number=-1).count()
