"""Keeps Python 3.15 from crashing when a profiled run resumes a greenlet that was suspended before the run.

``sys.setprofile`` and ``sys.settrace`` give monitoring data to the code on each thread's stack, but not to that in
suspended greenlets. Python 3.15.1 reads that data without a check when an exception leaves a function. Playwright's
sync API meets this at a soft time limit.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet

from greenworker.green.switches import switches


@contextmanager
def preparing_resumed_greenlets(tool_id: int) -> Iterator[None]:
    """Give monitoring data to the code on the stack of each greenlet that the enclosed run switches to."""
    if sys.version_info < (3, 15):
        yield
        return
    prepared: WeakSet[Any] = WeakSet()

    def prepare(origin: Any, target: Any) -> None:
        if target in prepared:
            return
        prepared.add(target)
        for frame, _ in traceback.walk_stack(sys._getframe()):
            # This changes no events, but creates the data.
            events = sys.monitoring.get_local_events(tool_id, frame.f_code)
            sys.monitoring.set_local_events(tool_id, frame.f_code, events)

    switches.add(prepare)
    try:
        yield
    finally:
        switches.remove(prepare)
