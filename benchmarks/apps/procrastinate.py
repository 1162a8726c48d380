"""The procrastinate app."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from procrastinate import App, PsycopgConnector

from benchmarks import work_async
from benchmarks.work_async import BROKER

app = App(connector=PsycopgConnector(conninfo=BROKER))
noop = app.task(name="noop")(work_async.noop)


def send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    with app.open():
        app.schema_manager.apply_schema()
        app.tasks[task].batch_defer(*({} for _ in calls))
