"""The path of a plain task's message is short, and docs/architecture.md names each file on it."""

from __future__ import annotations

import re
from pathlib import Path

from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene
from tests.support.worker import REPOSITORY

MESSAGES = 12
MAX_FILES = 15
ARRANGING = {
    "broker/amqp/queue_scheduler",
    "broker/amqp/consumption",
}  # only where RabbitMQ limits prefetch per consumer: version 4 and later

# Each run records the package files that were entered since the previous run. Those are the files that settle one
# message and deliver the next.
TASKS = load_program("message_path/tasks")


def test_plain_message_passes_through_documented_files_only(open_scene: OpenScene, tmp_path: Path) -> None:
    """Only files entered for every message count, which excludes the worker's background activity."""
    (tmp_path / "traced.py").write_text(TASKS)
    scene = open_scene("rabbitmq", app="traced:app", log={"tasks": "DEBUG"})
    noted = scene.folder / "entered"
    with scene.worker():
        for number in range(1, MESSAGES + 1):
            scene.send("plain")
            wait_until(lambda number=number: noted.exists() and len(noted.read_text().splitlines()) == number)
    first, *others = (set(line.split()) for line in noted.read_text().splitlines())
    assert not first, "it is not traced yet"
    path = {file for file in set.intersection(*others) if not file.startswith("green/")} - ARRANGING
    assert len(path) <= MAX_FILES, sorted(path)
    table = (
        (REPOSITORY / "docs/architecture.md").read_text().partition("| Module | What it does |")[2].partition("\n\n")[0]
    )
    assert path == set(re.findall(r"^\| `([\w/]+)`", table, flags=re.MULTILINE))
