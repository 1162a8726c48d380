"""A worker is killed repeatedly while tasks with links finish. No link is lost, whatever had been confirmed."""

from __future__ import annotations

import pytest

from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene, counted

TASKS = 300
KILLS = 2
CONCURRENCY = 20
LEASE_TIMEOUT = 1.0


@pytest.mark.parametrize("kind", ["sqlite", pytest.param("classic", marks=pytest.mark.full)])
def test_no_link_is_lost(kind: str, open_scene: OpenScene) -> None:
    scene = open_scene(
        kind, results=True, worker={"concurrency": CONCURRENCY}, broker={"lease_timeout": f"{LEASE_TIMEOUT}s"}
    )
    links = [scene.client.signature("tests.linked", kwargs={"which": which}) for which in ("one", "two", "three")]
    ids: list[str] = []
    for kill in range(1, KILLS + 1):
        with scene.worker() as worker:
            ids = ids or scene.send("work", 0.05, count=TASKS, link=links)
            wait_until(lambda: len(set(scene.ids("end"))) >= TASKS * kill // 4, 30.0, "a quarter of the tasks ended")  # noqa: B023
            worker.kill()
    with scene.worker():
        for which in ("one", "two", "three"):
            wait_until(lambda: parents(scene, which) >= set(ids), 30.0, f"link {which} of every task")  # noqa: B023
        wait_until(lambda: scene.waiting() == 0, what="the queue to be empty")
    assert parents(scene, "one") == set(ids)
    ran_twice = set(counted(scene.ids("end")))
    assert len(ran_twice) <= KILLS * CONCURRENCY * 2, "only what was in flight ran again"


def parents(scene: Scene, which: str) -> set[str]:
    """Return the tasks whose link of that name has run."""
    return {line["of"] for line in scene.journal.lines() if line["event"] == which}
