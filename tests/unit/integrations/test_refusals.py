"""How long a task of SQLAlchemy waits for a database server that has refused it a connection."""

from __future__ import annotations

import math
import time
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from sqlalchemy import QueuePool, make_url

from greenworker.base.shared_times import SharedTimes
from greenworker.integrations.sqlalchemy.refusals import RELEASE_TIMEOUT, RefusalGuard
from tests.support.clocks import FakeClock


@pytest.fixture
def clock(monkeypatch):
    clock = FakeClock()
    clock.advance(1_000)
    monkeypatch.setattr(time, "monotonic", clock.monotonic)
    monkeypatch.setattr(time, "sleep", clock.advance)
    return clock


@pytest.fixture
def connect(clock):
    """A function that connects to a server which is full for so many seconds."""
    url = make_url("postgresql://shop@localhost/shop")
    # A real engine needs a driver, which the fast tests do not install.
    engine = SimpleNamespace(name="postgresql", url=url, dialect=None, pool=QueuePool(object))
    guard = RefusalGuard()
    guard.start(SharedTimes(), lambda: SimpleNamespace(call_later=lambda delay, function: None))

    def connect(full_for):
        free_at = clock.monotonic() + full_for

        def attempt():
            if clock.monotonic() < free_at:
                raise ConnectionError("too many connections")
            return "connection"

        return guard.connect(engine, attempt, nullcontext)

    return connect


def test_the_wait_begins_anew_once_a_green_task_has_had_a_connection(connect, clock):
    """Another worker's backlog may end seconds after ours, and it then needs two more to close its connections."""
    assert connect(full_for=0.1) == "connection"
    clock.advance(RELEASE_TIMEOUT - 1)
    assert connect(full_for=2) == "connection"


def test_only_the_first_task_of_a_backlog_waits_for_a_server_that_stays_full(connect, clock):
    connect(full_for=0)
    began = clock.monotonic()
    for _ in range(10):
        with pytest.raises(ConnectionError):
            connect(full_for=math.inf)
    assert RELEASE_TIMEOUT <= clock.monotonic() - began < 2 * RELEASE_TIMEOUT
