"""Time-based helpers: periodic calls, retry backoff and log throttling."""

from __future__ import annotations

from itertools import islice

import pytest

from greenworker.base.clock import LogThrottle, Ticker, backoff
from tests.support.clocks import FakeClock, FakeTimer


def test_ticker_continues_after_exception_until_stopped() -> None:
    clock, calls = FakeClock(), []
    timer = FakeTimer(clock)

    def call() -> None:
        calls.append(clock.monotonic())
        if len(calls) == 1:
            raise LookupError

    began = clock.monotonic()
    ticker = Ticker(timer, 2.0, call)
    clock.advance(2.0)
    with pytest.raises(LookupError):  # the worker's timer logs it
        timer.run_due()
    clock.advance(2.0)
    timer.run_due()
    assert calls == [began + 2.0, began + 4.0]
    ticker.stop()
    ticker.stop()
    assert timer.pending == 0


def test_backoff_doubles_up_to_maximum() -> None:
    for delay, most in zip(islice(backoff(1.0, 5.0), 6), [1.0, 2.0, 4.0, 5.0, 5.0, 5.0], strict=True):
        assert most / 2 <= delay <= most


def test_log_throttle_backs_off_to_once_per_minute() -> None:
    clock = FakeClock()
    reminder, told = LogThrottle(clock), []
    for second in range(600):
        if reminder.is_due():
            told.append(second)
        clock.advance(1.0)
    assert told == [0, 1, 2, 4, 8, 16, 32, 64, 124, 184, 244, 304, 364, 424, 484, 544]
