"""Lets a green worker survive ``sys.setprofile`` on Python 3.15.1. See ``watch/shared_state/resumed_greenlets``."""

from __future__ import annotations

import functools
import sys
from contextlib import ExitStack

from greenworker.watch.shared_state.resumed_greenlets import preparing_resumed_greenlets

_until_exit = ExitStack()


@functools.cache
def avoid_profiler_crash() -> None:
    """Call this before the first ``sys.setprofile``. It adds no call that the profile function would see."""
    sys.monitoring.use_tool_id(sys.monitoring.PROFILER_ID, "benchmarks")
    _until_exit.enter_context(preparing_resumed_greenlets(sys.monitoring.PROFILER_ID))
