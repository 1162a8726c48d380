"""Runs the program ``kept_state/sites`` on this version, on an earlier release, or on Celery."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from typing import Any

from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.programs import load_program
from tests.support.repository.released import released
from tests.support.scene import Scene
from tests.support.worker import REPOSITORY, Worker


def site_worker(
    scene: Scene,
    *arguments: str,
    name: str = "worker",
    named: bool = True,
    release: str = "",
    settings: Mapping[str, Any] | None = None,
    **environ: str,
) -> Worker:
    """Return a worker without an INI file, which is not started yet. ``settings`` are Celery's."""
    if release:
        folders = released(release, scene.folder), scene.folder, REPOSITORY
        environ["PYTHONPATH"] = os.pathsep.join(map(str, folders))
    environ = _install(scene, settings, environ)
    flags = ["-l", "INFO", *arguments]
    return Worker(scene.folder, app="sites:app", arguments=flags, environ=environ, name=name, named=named)


def celery_site_worker(
    scene: Scene,
    *arguments: str,
    name: str = "celery",
    named: bool = True,
    settings: Mapping[str, Any] | None = None,
    **environ: str,
) -> CeleryWorker:
    """Like ``site_worker``, for Celery's own worker."""
    folder = scene.folder / name
    folder.mkdir(exist_ok=True)
    environ["PYTHONPATH"] = os.pathsep.join(map(str, (scene.folder, REPOSITORY)))
    naming = ["-n", f"{name}@lab"] if named else []
    return CeleryWorker(folder, "sites:app", _install(scene, settings, environ), [*naming, *arguments])


def _install(scene: Scene, settings: Mapping[str, Any] | None, environ: Mapping[str, str]) -> dict[str, str]:
    (scene.folder / "sites.py").write_text(load_program("kept_state/sites"))
    return {**scene.journal.environ, "BROKER": scene.url, "SETTINGS": json.dumps(settings or {}), **environ}
