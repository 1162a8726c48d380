"""Tasks for ``with_django`` that are right in prefork, and fail if a whole backlog starts at once."""

import os
import subprocess
import threading
import time

import redis
import sqlalchemy
from celery import shared_task
from django.db import connection
from django.db.models import Max
from shop.models import Order

from greenworker.base.resources import cpu_count

calls = []
barrier = threading.Barrier(2 * cpu_count())
engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.QueuePool, pool_size=4, max_overflow=0)
redis_pools = {
    "redis": redis.ConnectionPool.from_url(os.environ["BROKER_URL"], max_connections=4),
    "blocking redis": redis.BlockingConnectionPool.from_url(os.environ["BROKER_URL"], max_connections=4),
}
running = []


@shared_task(name="tests.call_partner")
def call_partner():
    """The partner takes ten calls at once."""
    if len(calls) >= 10:
        raise ConnectionRefusedError
    calls.append(None)
    time.sleep(0.05)
    calls.pop()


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


@shared_task(name="tests.run_program")
def run_program(script):
    """Return how many were running when it ended."""
    running.append(None)
    subprocess.run(["bash", "-c", script], check=True)
    count = len(running)
    running.pop()
    return count


@shared_task(name="tests.wait_for_program")
def wait_for_program():
    return run_program("sleep 1.5")


@shared_task(name="tests.take_number")
def take_number():
    number = (Order.objects.aggregate(last=Max("number"))["last"] or 0) + 1
    until = time.thread_time() + 0.002
    while time.thread_time() < until:
        pass
    Order.objects.create(number=number)
    return number
