"""The path of a plain task's message is short, and docs/explanation/architecture.md names each file on it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import REPOSITORY

MESSAGES = 12
MAX_FILES = 24  # four of them only measure the run
ARRANGING = {
    "broker/amqp/queue_scheduler",
    "broker/amqp/consumption",
}  # only where RabbitMQ limits prefetch per consumer: version 4 and later
# The prefetch update reads these every 20 ms, which on a busy machine is between any two messages.
PERIODIC = {"consumer/queues", "broker/mover"}

# Each run records the package files that were entered since the previous run. Those are the files that settle one
# message and deliver the next.
TASKS = load_program("message_path/tasks")


def modules_entered(scene: Scene) -> set[str]:
    """Return the modules that every message enters, which excludes the worker's background activity."""
    noted = scene.folder / "entered"
    with scene.worker():
        for number in range(1, MESSAGES + 1):
            scene.send("plain")
            wait_until(lambda number=number: noted.exists() and len(noted.read_text().splitlines()) == number)
    first, *others = (set(line.split()) for line in noted.read_text().splitlines())
    assert not first, "it is not traced yet"
    return {file for file in set.intersection(*others) if not file.startswith("green/")}


def documented(heading: str) -> set[str]:
    page = (REPOSITORY / "docs/explanation/architecture.md").read_text()
    table = page.split(f"| Module | {heading} |")[1].partition("\n\n")[0]
    return set(re.findall(r"^\| `([\w/]+)`", table, flags=re.MULTILINE))


def test_plain_message_passes_through_documented_files_only(open_scene: OpenScene, tmp_path: Path) -> None:
    (tmp_path / "traced.py").write_text(TASKS)
    path = modules_entered(open_scene("rabbitmq", app="traced:app", log={"tasks": "DEBUG"})) - ARRANGING - PERIODIC
    assert len(path) <= MAX_FILES, sorted(path)
    assert path == documented("What it does")


@pytest.mark.full
def test_green_celery_task_on_redis_passes_through_documented_files(open_scene: OpenScene, tmp_path: Path) -> None:
    (tmp_path / "traced.py").write_text(
        TASKS.replace("from greenworker import App", "from celery import Celery as App")
    )
    sections = {"task celery.map": {"isolation": "process"}}  # a worker without children lacks their gate
    scene = open_scene("redis", app="traced:app", task={"thread_safe": "yes"}, **sections)
    path = modules_entered(scene)
    common = {module for module in documented("What it does") if not module.startswith("broker/amqp")}
    assert (common | documented("What it does for Celery on Redis")) - path == set(), sorted(path)


def test_the_modules_on_the_path_to_a_child_exist() -> None:
    modules = documented("What it does for a task in a child")
    assert modules and all((REPOSITORY / "greenworker" / f"{module}.py").is_file() for module in modules)
