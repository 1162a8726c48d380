"""Tasks that never finish release their permits and locks: those that ignore a time limit, and dead letters."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from greenworker import App
from greenworker.protocol.message import DEFAULT_LIMITS
from tests.support.polling import wait_until
from tests.support.scheduling.limits import open_limit_scene


@pytest.mark.full
def test_task_suspended_after_time_limit_releases_permit(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    with open_limit_scene("sqlite", tmp_path, request, workers=1) as scene:
        endless = scene.app.tasks["limits.endless"]
        endless.delay(True)
        wait_until(lambda: scene.lines(is_endless=True), 10.0, "it computes")
        endless.delay(False)
        wait_until(lambda: scene.lines(is_endless=False), 15.0, "the next one runs")


def test_dead_lettered_task_releases_unique_lock(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """Covers a task that the worker does not know, and a message that it refuses to decode."""
    clients = App("clients", set_as_current=False)
    gone = clients.task(name="limits.gone", unique="by args for 1h")(lambda what: None)
    too_deep: list[Any] = []
    for _ in range(DEFAULT_LIMITS.max_depth):
        too_deep = [too_deep]
    with open_limit_scene("sqlite", tmp_path, request, workers=1) as scene, clients.lent(scene.client.settings):
        sender = scene.app.settings  # with a higher max_depth than the worker
        scene.app.use_settings(replace(sender, worker=replace(sender.worker, max_depth=900)))
        for call in (partial(gone.delay, "what"), partial(scene.app.tasks["limits.once"].delay, too_deep)):
            first = call()
            wait_until(lambda call=call, first=first: call().id != first.id, 10.0, "an equal one is sent")
