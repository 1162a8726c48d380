"""Asks the doctor what the workers of a scene have found in their tasks, and what it proposes."""

from __future__ import annotations

import configparser
import json
import re
from typing import Any
from unittest import mock

from greenworker.control.diagnosis.model import Deployment
from tests.support.scene import Scene
from tests.support.worker import run_in_process


def doctor(scene: Scene, *flags: str) -> str:
    """Return the report. Other tests keep the cores busy, which would make the doctor withhold its advice."""
    wide = mock.patch.dict("os.environ", COLUMNS="200")  # the processes of xdist inherit 80
    with wide, mock.patch.object(Deployment, "lacks_cpu", new=False):
        return run_in_process(scene.folder, "doctor", "-b", scene.url, "--timeout", "5", *flags)[1]


def report(scene: Scene) -> dict[str, Any]:
    """Return the report as JSON."""
    return json.loads(doctor(scene, "--json"))


def proposal(scene: Scene) -> str:
    """Return the file that ``doctor --write`` writes, or "" if it has nothing to propose."""
    file = scene.folder / "proposal.ini"
    file.unlink(missing_ok=True)
    doctor(scene, "--write", str(file))
    return file.read_text() if file.exists() else ""


def switched_on(text: str) -> str:
    """Return the doctor's file as its owner leaves it after vouching for every line."""
    return re.sub(r"(?m)^#(?=\w)", "", text)


def sections_of(text: str) -> dict[str, dict[str, str]]:
    """Return the sections of an INI file that set something."""
    parser = configparser.ConfigParser()
    parser.read_string(text)
    return {name: dict(parser[name]) for name in parser.sections() if parser[name]}


def facts_of(scene: Scene, task: str) -> dict[str, Any]:
    """Return what the only worker tells the doctor about a task, without waiting for other workers."""
    (reply,) = scene.client.control.broadcast("deployment_facts", reply=True, limit=1, timeout=20)
    (facts,) = reply.values()
    return facts["tasks"][task]
