"""A worker is killed before it has stored its results. For other kills, see tests/support/reliability/workers.py."""

from __future__ import annotations

import sqlite3
from contextlib import closing

from greenworker.settings.urls import database_path
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene


def stored_ids(scene: Scene) -> set[str]:
    """Return the ids of the tasks that have a result."""
    with closing(sqlite3.connect(database_path(scene.results_url), timeout=5.0)) as connection:
        return {row[0] for row in connection.execute("SELECT task_id FROM results WHERE status = 'SUCCESS'")}


def test_ack_waits_for_the_stored_result(open_scene: OpenScene) -> None:
    scene = open_scene("classic", results=True, worker={"pool": "gevent"})
    with scene.worker() as worker, closing(sqlite3.connect(database_path(scene.results_url), timeout=5.0)) as other:
        other.execute("BEGIN IMMEDIATE")  # from here on no result can be stored
        ids = scene.send("work", count=20)
        wait_until(lambda: len(scene.ids("end")) == 20, what="every task ended")
        worker.kill()
        other.rollback()
    wait_until(lambda: scene.waiting() == 20, what="every message back, for no result was stored")
    with scene.worker():
        wait_until(lambda: stored_ids(scene) == set(ids), what="every result stored")
        wait_until(lambda: len(scene.ids("end")) == 40 and scene.waiting() == 0)
