"""A client of the greenworker app that fills a queue quickly."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from benchmarks.apps.greenworker import app


def send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    app.bulk((task, arguments, {}, {}) for arguments in calls)
