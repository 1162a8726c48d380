"""psycopg's idle wake-ups during a query do not count as waits for the event loop."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest

from greenworker.base.stopwatch import Stopwatch
from greenworker.integrations import psycopg as integration

psycopg = pytest.importorskip("psycopg")


@pytest.mark.parametrize(("wakeups", "counted"), [([1], 1), ([0, 1], 2), ([0] * 20 + [1], 2), ([0, 1, 0, 1], 4)])
def test_only_waits_that_may_have_delayed_a_query_count(wakeups, counted, monkeypatch):
    stopwatch = Stopwatch(time.thread_time, lambda at_most: 0.0)

    def query():
        for ready in wakeups:
            assert (yield "read") == ready
        return "rows"

    def wait(steps, *args, **kwargs):
        awaited = next(steps)
        with pytest.raises(StopIteration) as end:
            for ready in wakeups:
                assert awaited == "read"
                stopwatch.loop += 1.0
                awaited = steps.send(ready)
        return end.value.value

    monkeypatch.setattr(psycopg.waiting, "wait", wait)
    monkeypatch.setattr(psycopg, "Connection", type("Connection", (psycopg.Connection,), {}))
    monkeypatch.setattr(integration, "current_stopwatch", lambda: stopwatch)
    integration.install(None)
    connection = SimpleNamespace(pgconn=SimpleNamespace(socket=0))
    assert psycopg.Connection.wait(connection, query()) == "rows"
    assert stopwatch.loop == counted
