"""Workers with the tasks of ``tests/programs/isolation/shop.py``."""

from __future__ import annotations

import json
from pathlib import Path

from tests.support.programs import load_program
from tests.support.scene import Scene
from tests.support.worker import Worker

# Runs the tasks of a Celery project green, as --thread-safe does
BEGIN_GREEN = {"task": {"thread_safe": "yes"}}
# Leaves ``shop`` without green tasks, so that its worker is not patched
NO_GREEN_TASK = {"task tests.*_green": {"isolation": "process"}}


def shop(scene: Scene, kind: str, *arguments: str, celery: dict | None = None, **sections) -> Worker:
    """Return an unstarted worker. ``kind`` is "celery" or "app", and ``celery`` has the project's settings."""
    (scene.folder / "shop.py").write_text(load_program("isolation/shop"))
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "SETTINGS": json.dumps(celery or {})}
    return scene.worker(app="shop:app", arguments=arguments, environ=environ if kind == "celery" else {}, **sections)


def pids(scene: Scene, event: str) -> list[int]:
    """Return the process id of each journal line for ``event``."""
    return [line["pid"] for line in scene.journal.lines() if line["event"] == event]


def is_running(pid: int) -> bool:
    """Return whether a process exists and is not a zombie. It looks like one while its other threads are exiting."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
        return fields[0] != "Z" or int(fields[17]) > 1
    except (FileNotFoundError, ProcessLookupError):
        return False


def isolation_of(scene: Scene) -> dict:
    """Return the only worker's reply to ``inspect isolation``."""
    (reply,) = scene.client.control.broadcast("isolation", reply=True, limit=1, timeout=20)
    (found,) = reply.values()
    return found
