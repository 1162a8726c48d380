"""A task that is requeued at each shutdown is not mistaken for a poison message (the promise deadly_task)."""

from __future__ import annotations

import pytest

from greenworker.errors import EXIT_PUT_BACK
from tests.support.polling import wait_until
from tests.support.scene import OpenScene


@pytest.mark.full
def test_shutdowns_do_not_count_as_crashes(open_scene: OpenScene) -> None:
    scene = open_scene("sqlite")
    with scene.worker():
        pass
    [task] = scene.send("tidy", 30.0)
    for number in range(1, 5):
        with scene.worker(worker={"shutdown_timeout": "0s"}) as worker:
            wait_until(lambda number=number: len(scene.ids("begin")) == number, what="the task to begin again")
            assert worker.stop() == EXIT_PUT_BACK
    assert scene.waiting() == 1 and scene.ids("begin") == [task] * 4
