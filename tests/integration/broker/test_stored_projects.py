"""Tasks that 0.11.0 has left in a user's default embedded broker are run by their own project, and by no other."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.repository.released import released
from tests.support.worker import Worker, environment

pytestmark = pytest.mark.full
SEND = "import tasks; tasks.add.delay(2, 3); tasks.app.send_task('tasks.add', (2, 3))"


def count(broker: Path, condition: str = "1") -> int:
    with closing(sqlite3.connect(broker)) as connection:
        return connection.execute(f"SELECT count(*) FROM messages WHERE {condition}").fetchone()[0]


@pytest.mark.parametrize(
    ("before", "after"),
    [("shop", "shop"), ("releases/a", "releases/b"), ("builds/a", "builds/b"), ("site-packages", "site-packages")],
)
def test_stored_tasks_run_after_the_upgrade(tmp_path: Path, before: str, after: str) -> None:
    for name in before, after, "other":
        (tmp_path / name).mkdir(parents=True, exist_ok=True)
        (tmp_path / name / "tasks.py").write_text(load_program("project/tasks"))
    new = {"XDG_DATA_HOME": str(tmp_path), "STATE_DIRECTORY": ""}
    old = {**new, "PYTHONPATH": str(released("0.11.0", tmp_path))}
    broker = tmp_path / "greenworker" / "broker.db"

    def worker(name: str, environ: dict[str, str]) -> Worker:
        return Worker(tmp_path / name, app="tasks", environ=environ)

    def send(name: str, code: str) -> None:
        folder = tmp_path / name
        subprocess.run([sys.executable, "-c", code], cwd=folder, env=environment(folder, old), check=True, timeout=60)

    for name in before, "other":
        with worker(name, old):
            pass
    send(before, SEND)
    with worker("other", old):  # it puts aside what is not its own
        wait_until(lambda: count(broker, "queue = 'celery'") == 0)
    send(before, SEND)
    send("other", "import tasks; tasks.add.delay(2, 3)")
    waiting = count(broker)
    with worker(after, new) as upgraded:
        upgraded.wait_for_line("succeeded", count=waiting - 1)
        upgraded.wait_for_line("Leaving the tasks of another project")
    assert count(broker) == 1
