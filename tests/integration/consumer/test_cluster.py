"""A cluster of greenworker and Celery nodes: they discover each other, and node names are unique."""

from __future__ import annotations

import contextlib
import re

import pytest

from greenworker.errors import EXIT_UNAVAILABLE
from tests.support.polling import wait_until
from tests.support.scene import NODES, OpenScene, Scene, node

CELERY_NODE = "celery@lab"


@pytest.mark.full
@pytest.mark.parametrize("broker", ["rabbitmq", "redis"])
def test_mixed_cluster_shares_gossip_revokes_and_elections(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker, **NODES)
    with scene.celery_worker(alone=False):
        scene.celery.control.revoke("unwanted")
        one, two = scene.start("one", "two")
        second = scene.worker("one")
        second.launch()

        for worker, other in (one, "two"), (two, "one"):
            worker.wait_for_line(f"joined: {re.escape(node(other))}")
            worker.wait_for_line(f"joined: {CELERY_NODE}")
            worker.wait_for_line(r"Synced with \S+: 1 revoked task")  # from Celery's node, or through the other one
        scene.celery.send_task("shop.note", (1,), task_id="unwanted", queue="ours")
        _elect_with_celery(scene, 2)

        two.kill()
        one.wait_for_line(f"lost: {re.escape(node('two'))}")
        scene.celery.send_task("shop.note", (3,), queue="ours")
        wait_until(lambda: _numbers(scene) == [2, 3], state=lambda: _numbers(scene))

        assert second.wait() == EXIT_UNAVAILABLE
        assert f"a node named '{node('one')}' is already running (process {one.pid}, since 20" in second.output
        assert f"{node('one')} ready" not in second.output
        assert one.stop() == 0


def _numbers(scene: Scene) -> list[int]:
    """Return the numbers that tasks have recorded, in order."""
    return [line["number"] for line in scene.journal.lines()]


def _elect_with_celery(scene: Scene, number: int) -> None:
    """Retry the election: Celery's node sometimes picks another winner, so no node acts."""
    for name in ("first", "second", "third"):
        scene.celery.control.election(f"{name} {number}", "task", scene.celery.signature("shop.note", (number,)))
        with contextlib.suppress(AssertionError) if name != "third" else contextlib.nullcontext():
            wait_until(lambda: number in _numbers(scene), 10.0, f"the task {number}")
            return
