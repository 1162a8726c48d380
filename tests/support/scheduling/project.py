"""Starts workers of ``programs/scheduling/project.py``, and reads their journal."""

from __future__ import annotations

import json

from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.programs import load_program
from tests.support.scene import QUEUE, Scene
from tests.support.worker import Worker


def start(scene: Scene, name: str, *arguments: str, thread_safe: bool = True, **settings: object) -> Worker:
    """Only green tasks share the project's pool of connections. ``settings`` are Celery's."""
    (scene.folder / "project.py").write_text(load_program("scheduling/project"))
    environ = {"BROKER": scene.url, "SETTINGS": json.dumps(settings), "NODE": name}
    flags = ["-Q", f"{QUEUE},urgent", *arguments]
    sections = BEGIN_GREEN if thread_safe else {}
    (worker,) = scene.start(name, app="project:app", arguments=flags, environ=environ, **sections)
    return worker


def lines(scene: Scene, event: str, **fields: object) -> list[dict]:
    return [line for line in scene.journal.lines() if {"event": event, **fields}.items() <= line.items()]
