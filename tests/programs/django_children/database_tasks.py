"""Tasks for ``with_django`` that depend on having a session or a transaction to themselves."""

import os
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg2
from celery import shared_task
from celery.exceptions import SoftTimeLimitExceeded
from celery.signals import worker_process_init
from django.conf import settings
from django.db import Error, connection, transaction
from django.db.backends.signals import connection_created
from django.db.models.expressions import RawSQL
from shop.models import Order
from sqlalchemy import create_engine, text

if cores := os.environ.get("CORES"):
    os.sched_getaffinity = lambda pid: set(range(int(cores)))

DSN = f"postgresql://shop@127.0.0.1:{settings.DATABASES['default']['PORT']}/shop"
shared = {}


def run_sql(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None


def set_timeout(**kwargs):
    run_sql("SET statement_timeout = 60000")


def create_table(**kwargs):
    try:
        run_sql("CREATE TEMPORARY TABLE scratch (number integer)")
    except Error:
        print("the receiver has run twice")
        raise


if "RECEIVER" in os.environ:
    connection_created.connect(create_table if os.environ["RECEIVER"] == "once" else set_timeout)


@worker_process_init.connect
def open_connections(**kwargs):
    shared["psycopg2"] = psycopg2.connect(DSN)
    shared["sqlite3"] = sqlite3.connect("shared.db", timeout=60)
    if os.environ["DATABASE_DRIVER"] != "psycopg2":
        shared["psycopg"] = __import__("psycopg").connect(DSN)


@shared_task(name="tests.use_shared_connection")
def use_shared_connection(driver, number):
    """Commit an even number, and roll back an odd one."""
    shared[driver].cursor().execute(f"INSERT INTO shop_order (number) VALUES ({number})")
    time.sleep(0.01)
    (shared[driver].rollback if number % 2 else shared[driver].commit)()


@shared_task(name="tests.read_shared_connection")
def read_shared_connection(driver):
    """Leave the transaction open, as readers do."""
    cursor = shared[driver].cursor()
    cursor.execute("SELECT number FROM shop_order ORDER BY number")
    return [number for (number,) in cursor.fetchall()]


@shared_task(name="tests.count_in_session")
def count_in_session(then="return"):
    """Return how many tasks have used this session."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT coalesce(nullif(current_setting('shop.uses', true), ''), '0')::int + 1")
        (uses,) = cursor.fetchone()
        cursor.execute("SELECT set_config('shop.uses', %s, false)", [str(uses)])
        if then == "begin":
            cursor.execute("BEGIN")
    if then == "close":
        connection.close()
    return uses


@shared_task(name="tests.order_for_tenant")
def order_for_tenant(schema, number):
    connection.set_schema(schema)
    Order.objects.create(number=number)
    time.sleep(0.01)
    Order.objects.create(number=number)


@shared_task(name="tests.order_and_read_id")
def order_and_read_id():
    order = Order.objects.create()
    time.sleep(0.01)
    return order.pk == run_sql("SELECT lastval()")


@shared_task(name="tests.read_id_in_transaction")
def read_id_in_transaction():
    Order.objects.count()
    time.sleep(0.01)
    with transaction.atomic():
        return order_and_read_id()


@shared_task(name="tests.read_id_in_orm_query")
def read_id_in_orm_query():
    order = Order.objects.create()
    time.sleep(0.01)
    current = RawSQL("currval(pg_get_serial_sequence('shop_order', 'id'))", [])
    return Order.objects.filter(pk=order.pk).values_list(current, flat=True).get() == order.pk


@shared_task(name="tests.read_id_from_driver")
def read_id_from_driver():
    order = Order.objects.create()
    time.sleep(0.01)
    with connection.connection.cursor() as cursor:
        cursor.execute("SELECT lastval()")
        return cursor.fetchone()[0] == order.pk


@shared_task(name="tests.wait_in_transaction_or_add_one")
def wait_in_transaction_or_add_one(waits):
    if waits:
        with transaction.atomic():
            Order.objects.count()
            time.sleep(0.5)
        return
    for _ in range(5):
        order = Order.objects.get()
        order.number += 1
        order.save()
        time.sleep(0.01)


@shared_task(name="tests.save_despite_limit")
def save_despite_limit():
    try:
        with transaction.atomic():
            Order.objects.bulk_create(Order() for _ in range(5))
            try:
                Order.objects.annotate(slow=RawSQL("(SELECT pg_sleep(4)::text)", ())).first()
            except SoftTimeLimitExceeded:
                pass
            else:
                return "no limit"
    except Error:
        return 0
    return 5


@shared_task(name="tests.save_with_sqlalchemy")
def save_with_sqlalchemy():
    engine = create_engine(DSN.replace("postgresql", "postgresql+psycopg2"))
    with engine.begin() as session:
        session.execute(text("INSERT INTO shop_order (number) SELECT generate_series(1, 5)"))
        try:
            session.execute(text("SELECT pg_sleep(4)"))
        except SoftTimeLimitExceeded:
            return 5
    return "no limit"


@shared_task(name="tests.search_path_after_limit")
def search_path_after_limit():
    run_sql("SET search_path = tenant")
    try:
        run_sql("SELECT pg_sleep(4)")
    except SoftTimeLimitExceeded:
        try:
            return run_sql("SHOW search_path")
        except Error:
            return "error"
    return "no limit"


@shared_task(name="tests.query_in_threads")
def query_in_threads(count, close=False):
    """Every thread holds a connection at the same time."""
    barrier = threading.Barrier(count)

    def query(number):
        value = run_sql(f"SELECT {number}")
        barrier.wait(60)
        if close:
            connection.close()
        return value

    with ThreadPoolExecutor(count) as executor:
        return sum(executor.map(query, range(count)))


@shared_task(name="tests.wait_for_own_thread")
def wait_for_own_thread():
    run_sql("SELECT 1")
    time.sleep(0.2)
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(run_sql, "SELECT 1").result()


@shared_task(name="tests.query_and_wait")
def query_and_wait(number):
    """Run raw SQL, and wait until the test creates the file ``go``."""
    run_sql("SELECT 1")
    wait_for_go(number)


@shared_task(name="tests.wait_in_transaction")
def wait_in_transaction(number):
    with transaction.atomic():
        Order.objects.count()
        wait_for_go(number)


def wait_for_go(number):
    Path(f"queried-{number}").touch()
    while not Path("go").exists():
        time.sleep(0.05)


@shared_task(name="tests.call_then_hold")
def call_then_hold(seconds):
    time.sleep(seconds)
    run_sql(f"SELECT pg_sleep({seconds})")


@shared_task(name="tests.leave_transaction_open")
def leave_transaction_open():
    transaction.atomic().__enter__()
    return Order.objects.create().pk


@shared_task(name="tests.hold_connection")
def hold_connection(raw, seconds=0.1):
    with transaction.atomic():
        Order.objects.create()
        time.sleep(seconds)
        return run_sql("SELECT 1") if raw else 1


@shared_task(name="tests.without_database")
def without_database():
    return os.getpid()


@shared_task(name="tests.hold_and_start_thread")
def hold_and_start_thread(number):
    """Hold a connection until the test creates the file ``go``, and then need another."""
    query_and_wait(number)
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(query_and_close).result()


def query_and_close():
    run_sql("SELECT 1")
    connection.close()


@shared_task(name="tests.use_archive")
def use_archive(seconds):
    with transaction.atomic(using="archive"):
        Order.objects.using("archive").count()
        time.sleep(seconds)
