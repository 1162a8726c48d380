"""The greenworker app with as many tasks as have metrics of their own."""

from __future__ import annotations

from benchmarks.apps.greenworker import app
from benchmarks.work import compute
from greenworker.protocol.metrics import MAX_SERIES

for number in range(MAX_SERIES):
    app.task(name=f"shop.tasks.compute_{number}", ignore_result=True)(compute)
