"""Scenarios in which green threads share two permits for connections to the databases of ``with_django``.

Run as a program, it plays every scenario and prints a JSON object with the traceback of each, or null if it passed.
"""

from __future__ import annotations

import json
import logging
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import uuid4

from greenworker.green.patching import patch

patch(sys.argv[1])
sys.path.insert(0, str(Path(__file__).with_name("with_django")))

import django
import pytest

django.setup()

from celery.app.trace import build_tracer
from django.db import OperationalError, connection, transaction
from shop.models import Order
from shop.tasks import forget_transaction, place_order

from greenworker.bridge import databases
from greenworker.bridge.databases import share_connections
from tests.support.polling import wait_until

PERMITS = 2
TIMEOUT = 20.0  # seconds to wait for anything that must happen
REFUSED = 0.3  # seconds to wait for a permit that must not be granted


class Thread(threading.Thread):
    """A thread that keeps its exception. Like the threads that tasks start, it does not close its connections."""

    def __init__(self, body: Callable[[], object]) -> None:
        super().__init__(daemon=True)
        self._body = body
        self.error: Exception | None = None
        self.start()

    def run(self) -> None:
        try:
            self._body()
        except Exception as exc:
            self.error = exc

    def finish(self) -> None:
        """Join the thread, and re-raise its exception."""
        self.join(TIMEOUT)
        assert not self.is_alive()
        if self.error is not None:
            raise self.error


@contextmanager
def others(body: Callable[[Callable[[], None]], object]) -> Iterator[None]:
    """Hold all permits with green threads that are paused in ``body``, at the point where it calls its argument.

    They resume when the block exits, and must succeed.
    """
    go_on = threading.Event()
    arrived = threading.Barrier(PERMITS + 1)

    def pause() -> None:
        arrived.wait(TIMEOUT)
        assert go_on.wait(TIMEOUT)

    threads = [Thread(lambda: body(pause)) for _ in range(PERMITS)]
    arrived.wait(TIMEOUT)
    try:
        yield
    finally:
        go_on.set()
        for thread in threads:
            thread.finish()


def is_refused() -> bool:
    """Return whether another green thread fails to get a connection."""
    try:
        Thread(Order.objects.count).finish()
    except OperationalError as exc:
        assert "expected a database connection" in str(exc)
        return True
    return False


def between_queries(pause: Callable[[], None]) -> None:
    order = Order.objects.create(number=1)
    pause()
    assert Order.objects.get(pk=order.pk).number == 1


def after_a_transaction(pause: Callable[[], None]) -> None:
    with transaction.atomic(), transaction.atomic():
        order = Order.objects.create(number=2)
    pause()
    assert Order.objects.get(pk=order.pk).number == 2


def in_a_transaction(pause: Callable[[], None]) -> None:
    with transaction.atomic():
        order = Order.objects.create(number=3)
        pause()
        assert Order.objects.get(pk=order.pk).number == 3


def in_a_transaction_by_hand(pause: Callable[[], None]) -> None:
    transaction.set_autocommit(False)
    order = Order.objects.create(number=4)
    pause()
    assert Order.objects.get(pk=order.pk).number == 4
    transaction.rollback()
    transaction.set_autocommit(True)


def with_a_setting(pause: Callable[[], None]) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SET statement_timeout = 12345")
    Order.objects.count()
    pause()
    with connection.cursor() as cursor:
        cursor.execute("SHOW statement_timeout")
        assert cursor.fetchone() == ("12345ms",)


def with_an_iterator(pause: Callable[[], None]) -> None:
    Order.objects.bulk_create(Order(number=number) for number in range(5))
    orders = Order.objects.order_by("-pk").iterator(chunk_size=1)
    assert next(orders).number == 4
    pause()
    assert next(orders).number == 3


def idle_connections_are_taken_back() -> None:
    share_connections(PERMITS, TIMEOUT)
    for body in (between_queries, after_a_transaction):
        with others(body):
            assert not is_refused(), body


def connections_in_use_are_not() -> None:
    share_connections(PERMITS, REFUSED)
    for body in (in_a_transaction, in_a_transaction_by_hand, with_a_setting, with_an_iterator):
        with others(body):
            assert is_refused(), body
            Order.objects.using("archive").count()  # the thread that called share_connections needs no permit


def two_databases_crosswise() -> None:
    """Each green thread needs both databases at once, and half of them open the two in the opposite order."""

    def body(first: str, second: str) -> None:
        with transaction.atomic(using=first):
            Order.objects.using(first).create()
            time.sleep(0.01)
            with transaction.atomic(using=second):
                Order.objects.using(second).create()

    share_connections(PERMITS, TIMEOUT)
    pairs = [("default", "archive"), ("archive", "default")] * 5
    for thread in [Thread(lambda pair=pair: body(*pair)) for pair in pairs]:  # type: ignore[misc]
        thread.finish()


def green_threads_that_end_without_closing() -> None:
    """Threads that a task starts do this. Their transactions and settings are no longer needed."""

    def body() -> None:
        transaction.atomic().__enter__()
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")

    share_connections(PERMITS, TIMEOUT)
    for thread in [Thread(body) for _ in range(3 * PERMITS)]:
        thread.finish()


def an_error_within_a_query() -> None:
    """The state that Django keeps after an exception must not hold on to the permit."""

    def body(pause: Callable[[], None]) -> None:
        order = Order.objects.create()
        try:
            with transaction.atomic():
                Order.objects.create(pk=order.pk)
        except django.db.IntegrityError:
            pause()

    share_connections(PERMITS, TIMEOUT)
    with others(body):
        assert not is_refused()


def a_transaction_that_a_task_leaves_open() -> None:
    """It is rolled back, and does not affect the next task in the same thread."""

    def run(task: Any, number: int) -> Any:
        tracer = build_tracer(task.name, task, app=task.app)
        return tracer(str(uuid4()), (number,), {}, {"is_eager": False}).retval

    def body() -> None:
        assert run(forget_transaction, -1) == 1
        assert run(place_order, -2) == -2
        assert [order.number for order in Order.objects.filter(number__lt=0)] == [-2]

    share_connections(PERMITS, TIMEOUT)
    Thread(body).finish()


class DatabaseHandler(logging.Handler):
    """Writes a row for each record, with the ORM and with raw SQL, and collects the messages."""

    def __init__(self) -> None:
        super().__init__()
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        with transaction.atomic():
            Order.objects.create(number=7)
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
        self.messages.append(record.getMessage())


@mock.patch.object(databases, "STALL_TIMEOUT", REFUSED)
def a_logging_handler_that_writes_to_the_database() -> None:
    """Tasks in transactions wait for the handler's lock, whose owner queues for a permit behind more such tasks."""
    handler, tasks = DatabaseHandler(), 6 * PERMITS

    def logs_in_a_transaction(pause: Callable[[], None] = lambda: None) -> None:
        with transaction.atomic():
            Order.objects.count()
            pause()
            logging.warning("in a transaction")

    def logs_first() -> None:
        logging.warning("first")
        logging.warning("again")
        logs_in_a_transaction()

    share_connections(PERMITS, TIMEOUT)
    with mock.patch.object(logging.root, "handlers", [handler]):
        with others(logs_in_a_transaction):
            threads = [Thread(body) for body in (logs_in_a_transaction, logs_first) for _ in range(tasks)]
        for thread in threads:
            thread.finish()
        wait_until(lambda: any("None of the 2 database connections was released" in each for each in handler.messages))
    assert handler.messages.count("in a transaction") == PERMITS + 2 * tasks


@mock.patch.object(databases, "STALL_TIMEOUT", REFUSED / 3)
def the_overflow_is_bounded() -> None:
    """Tasks in transactions wait for threads that they started, which also need connections."""

    def nested(depth: int) -> None:
        with transaction.atomic():
            Order.objects.count()
            if depth > 1:
                Thread(lambda: nested(depth - 1)).finish()

    share_connections(PERMITS, 5 * REFUSED)
    Thread(lambda: nested(PERMITS + 1)).finish()
    with pytest.raises(OperationalError, match="expected a database connection"):
        Thread(lambda: nested(PERMITS + 2)).finish()


SCENES = (
    a_transaction_that_a_task_leaves_open,
    idle_connections_are_taken_back,
    connections_in_use_are_not,
    two_databases_crosswise,
    green_threads_that_end_without_closing,
    an_error_within_a_query,
    a_logging_handler_that_writes_to_the_database,
    the_overflow_is_bounded,
)


def play(scene: Callable[[], None]) -> str | None:
    try:
        scene()
    except Exception:
        return traceback.format_exc()
    return None


if __name__ == "__main__":
    print(json.dumps({scene.__name__: play(scene) for scene in SCENES}))
