"""The pool of Django's connections. Its scenarios with a real server are in ``django_scenes``."""

import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from greenworker.base.shared_flag import SharedFlag
from greenworker.green.backends import get_backend
from greenworker.integrations.django import touches
from greenworker.integrations.django.database_pool import CHECK_INTERVAL, MAX_IDLE, DatabasePool, LoweredLimit

POSTGRES_WAIT = 5.0  # seconds for which DROP DATABASE waits for the other sessions to end


def test_an_idle_session_is_closed_before_drop_database_gives_up() -> None:
    assert MAX_IDLE + CHECK_INTERVAL < POSTGRES_WAIT


def test_no_task_times_out_that_would_have_a_connection_in_celerys_pool() -> None:
    pool = DatabasePool(
        get_backend("threads"), lambda usable: 2, 1, 5, children=int, has_sessions=SharedFlag(), celery_limit=6
    )
    all_admitted = threading.Barrier(6, timeout=20)

    def hold(_: int) -> None:
        pool.acquire(pool.current_thread_permit)
        all_admitted.wait()
        pool.release(pool.current_thread_permit)

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(hold, range(6)))


def test_no_task_times_out_in_a_queue_that_moves() -> None:
    pool = DatabasePool(get_backend("threads"), lambda usable: 1, 0, 1.5, children=int, has_sessions=SharedFlag())

    def hold(_: int) -> None:
        pool.acquire(pool.current_thread_permit)
        time.sleep(0.05)  # the task's work, which adds up to twice the timeout
        pool.release(pool.current_thread_permit)

    with ThreadPoolExecutor(60) as threads:
        list(threads.map(hold, range(60)))


@pytest.mark.parametrize(
    ("until", "advice"),
    [(math.inf, "make room on the server"), (0.0, "raise [worker] database_connections if the server has room")],
)
def test_log_advises_more_connections_only_if_the_server_has_room(monkeypatch, until, advice) -> None:
    lines = []
    monkeypatch.setattr(touches, "warn_from_thread", lambda text, *args: lines.append(text % args))
    pool = DatabasePool(get_backend("threads"), lambda usable: 20, 0, 1, children=int, has_sessions=SharedFlag())
    pool.database("default").backoffs["refusal"] = LoweredLimit(3, until)
    log = touches.TouchLog(pool)
    for _ in range(touches.MIN_STREAK):
        log.note_lease_ended("default", "raw SQL")
    assert f"If that is too few, {advice}" in lines[0]
