"""The Dramatiq app without middleware, with the task that delivers a webhook."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import dramatiq

from benchmarks.apps.dramatiq import without_middleware
from benchmarks.work_fan_out import deliver

without_middleware()
actor = dramatiq.actor(deliver, actor_name="deliver")


def send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    for arguments in calls:
        actor.send(*arguments)
