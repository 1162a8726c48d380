"""How much of an examined run's time is left out of its time limits."""

import os
import time

from greenworker.execution.isolation.children import overhead


def test_limits_are_extended_by_a_bounded_time(monkeypatch):
    monkeypatch.setattr(overhead, "MAX_OVERHEAD", 0.02)
    measured = overhead.Overhead(os.getpid())
    measured.resume()
    until = time.thread_time() + 0.1
    while time.thread_time() < until:
        pass
    assert measured.update() == 0.02
