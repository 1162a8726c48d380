"""Two tasks, between which a Celery project's worker counts the Python calls of its main thread. See ../calls.py."""

from __future__ import annotations

import json
import sys
import time
from collections import defaultdict
from pathlib import Path
from types import FrameType

from celery import shared_task

from benchmarks.profiling import avoid_profiler_crash
from benchmarks.work import tally
from greenworker.app.context import CURRENT

SETTLE_DELAY = 0.2  # seconds for the acks and results of the tasks before

calls: defaultdict[tuple[object, ...], int] = defaultdict(int)


def on_event(frame: FrameType, event: str, argument: object) -> None:
    if event == "call":
        module = frame.f_globals.get("__name__", "generated code")
        is_in_task = CURRENT.get(None) is not None
        caller = frame.f_back or frame
        calls[module, is_in_task, id(frame.f_code), id(caller.f_code), caller.f_lasti] += 1


@shared_task(name="start_counting")
def start_counting() -> None:
    time.sleep(SETTLE_DELAY)
    avoid_profiler_crash()
    sys.setprofile(on_event)
    tally.end()


@shared_task(name="stop_counting")
def stop_counting(path: str) -> None:
    """Write the fields of each ``CallSite`` to ``path``."""
    time.sleep(SETTLE_DELAY)
    sys.setprofile(None)
    sites = [(module, is_in_task, count) for (module, is_in_task, *_), count in calls.items()]
    Path(path).write_text(json.dumps(sites))
    tally.end()
