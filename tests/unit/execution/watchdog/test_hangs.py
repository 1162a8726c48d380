"""Detection of a hung event loop (watchdog/hangs.py)."""

import signal
import threading

import pytest

from greenworker.execution.watchdog import hangs
from greenworker.execution.watchdog.hangs import HangWatch
from greenworker.execution.watchdog.preemption import SIGNAL, Blocker
from greenworker.green.backends import get_backend

SECONDS = 30


@pytest.fixture
def watch(monkeypatch):
    """A HangWatch for this thread, with a handler for the signal that queries the running task."""
    before = signal.signal(SIGNAL, lambda signum, frame: None)
    yield HangWatch(get_backend("threads"), 300.0, Blocker(), lambda task_id: None)
    signal.signal(SIGNAL, before)


def test_stalled_loop_is_reported(watch, capfd):
    for tenth in range(SECONDS * 10):
        watch.check(threading.get_ident(), 1_000.0 + tenth / 10, due=1_000.0)
    assert "has blocked the event loop for 10 s" in capfd.readouterr().err


def test_lagging_but_running_loop_is_not_reported(watch, capfd):
    for tenth in range(SECONDS * 10):
        watch.check(threading.get_ident(), 1_000.0 + tenth / 10, due=999.0 + tenth // 10)
    assert capfd.readouterr().err == ""


def test_short_blocks_do_not_read_the_children(watch, monkeypatch):
    readings = []
    monkeypatch.setattr(hangs, "_used_by_children", lambda pid: readings.append(pid) or 0.0)
    for tenth in range(10):
        watch.check(threading.get_ident(), 1_000.0 + tenth / 10, due=999.0 + tenth // 2)
    assert not readings
    for tenth in range(10, 20):
        watch.check(threading.get_ident(), 1_000.0 + tenth / 10, due=1_000.0)
    assert len(readings) == 1
