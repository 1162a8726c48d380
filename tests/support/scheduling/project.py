"""Starts workers of ``programs/scheduling/project.py``, and reads their journal."""

from __future__ import annotations

import json

from tests.support.programs import load_program
from tests.support.scene import QUEUE, Scene
from tests.support.worker import Worker


def start(scene: Scene, name: str, *arguments: str, **settings: object) -> Worker:
    (scene.folder / "project.py").write_text(load_program("scheduling/project"))
    environ = {"BROKER": scene.url, "SETTINGS": json.dumps(settings), "NODE": name}
    (worker,) = scene.start(name, app="project:app", arguments=["-Q", f"{QUEUE},urgent", *arguments], environ=environ)
    return worker


def lines(scene: Scene, event: str, **fields: object) -> list[dict]:
    return [line for line in scene.journal.lines() if {"event": event, **fields}.items() <= line.items()]
