"""The greenworker app."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from benchmarks.work import BROKER, RESULTS, compute, noop, sleep, stamp, typical
from greenworker import App

app = App("bench", broker=BROKER, results=RESULTS or "none")
for function in (noop, sleep, compute, stamp, typical):
    app.task(name=function.__name__, ignore_result=not RESULTS)(function)


def send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    """Send each call when ``calls`` gives it."""
    for arguments in calls:
        app.send_task(task, arguments)
