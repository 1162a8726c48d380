"""Tasks for ``with_django`` that are right in prefork, and fail if a whole backlog starts at once."""

import os
import threading
import time

import redis
import sqlalchemy
from celery import shared_task
from django.db import connection
from django.db.models import Max
from shop.models import Order

from greenworker.base.resources import cpu_count

barrier = threading.Barrier(2 * cpu_count())
engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.QueuePool, pool_size=4, max_overflow=0)
redis_pools = {
    "redis": redis.ConnectionPool.from_url(os.environ["BROKER_URL"], max_connections=4),
    "blocking redis": redis.BlockingConnectionPool.from_url(os.environ["BROKER_URL"], max_connections=4),
}
running = []


@shared_task(name="tests.meet")
def meet():
    return barrier.wait(60)


@shared_task(name="tests.hold_connection")
def hold_connection():
    """Return whether it has had to wait for a connection."""
    pool = connection.shared_pool
    has_waited = pool.free_permits() <= 0
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_sleep(0.05)")
    return has_waited


@shared_task(name="tests.hold_own_connection")
def hold_own_connection(library):
    """Return how many tasks had started, and not finished, when it got its connection."""
    running.append(None)
    own = engine.connect() if library == "sqlalchemy" else redis.Redis(connection_pool=redis_pools[library]).client()
    with own:
        count = len(running)
        time.sleep(0.02)
    running.pop()
    return count


@shared_task(name="tests.take_number")
def take_number():
    number = (Order.objects.aggregate(last=Max("number"))["last"] or 0) + 1
    until = time.thread_time() + 0.002
    while time.thread_time() < until:
        pass
    Order.objects.create(number=number)
    return number
