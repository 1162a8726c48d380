"""What counts as a loop that hangs (watchdog/hangs.py)."""

import signal
import threading

import pytest

from greenworker.green.backends import get_backend
from greenworker.watchdog.hangs import HangWatch
from greenworker.watchdog.preemption import SIGNAL, Blocker

SECONDS = 30


@pytest.fixture
def watch(monkeypatch):
    """A watch of this thread, which has a handler for the signal that asks for the running task."""
    before = signal.signal(SIGNAL, lambda signum, frame: None)
    yield HangWatch(get_backend("threads"), 300.0, Blocker(), lambda task_id: None)
    signal.signal(SIGNAL, before)


def test_a_loop_that_stands_still_is_named(watch, capfd):
    for tenth in range(SECONDS * 10):
        watch.check(threading.get_ident(), 1_000.0 + tenth / 10, due=1_000.0)
    assert "has blocked the event loop for 10 s" in capfd.readouterr().err


def test_a_loop_that_is_always_late_but_turns_is_not(watch, capfd):
    for tenth in range(SECONDS * 10):
        watch.check(threading.get_ident(), 1_000.0 + tenth / 10, due=999.0 + tenth // 10)
    assert capfd.readouterr().err == ""
