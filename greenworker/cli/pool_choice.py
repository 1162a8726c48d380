"""Chooses the pool if the operator has named none: gevent if any task runs green, and otherwise native threads.

A worker without green tasks gains nothing from monkey-patching, and could lose much: a thread of the project that waits
in ``os.read`` would stop its event loop. But patching has to precede the project's import, and only that import shows
where the tasks run. So the worker goes by the settings and the app's source, and starts again if it was wrong.

This runs before monkey-patching, so it imports nothing that touches sockets or threads.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Mapping, Sequence
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

from greenworker.settings.early import find_entries, find_value, names_pool
from greenworker.settings.named import GREEN, PROCESS

POOL_VARIABLE = "_GREENWORKER_POOL"  # set for a worker that has started again, to the pool that its tasks need
GREEN_POOL = "gevent"
NATIVE_POOL = "threads"


def choose_pool(argv: Sequence[str], environ: Mapping[str, str]) -> str:
    """Return the pool to prepare this process for."""
    if names_pool(argv, environ):
        return str(find_value("worker", "pool", argv, environ))
    if POOL_VARIABLE in environ:
        return environ[POOL_VARIABLE]
    return GREEN_POOL if _expects_green_tasks(argv, environ) else NATIVE_POOL


def _expects_green_tasks(argv: Sequence[str], environ: Mapping[str, str]) -> bool:
    if GREEN in find_entries("task", "isolation", argv, environ):
        return True
    isolation = find_value("task", "isolation", argv, environ, default="")
    if isolation in (GREEN, PROCESS):
        return bool(isolation == GREEN)
    if find_value("task", "thread_safe", argv, environ) or any(find_entries("task", "thread_safe", argv, environ)):
        return True
    app = find_value("worker", "app", argv, environ)
    return not expects_celery(app, _directory(argv, environ))


def expects_celery(app: str | None, directory: str = os.curdir) -> bool:
    """Guess from its source whether ``app`` is a Celery project."""
    if app is None or find_spec("celery") is None:
        return False
    source = _read_source(app.partition(":")[0], directory)
    return b"greenworker" not in source or b"Celery(" in source


def _directory(argv: Sequence[str], environ: Mapping[str, str]) -> str:
    parser = argparse.ArgumentParser(allow_abbrev=False, add_help=False)
    parser.add_argument("--workdir", nargs="?")
    return str(
        parser.parse_known_args(argv)[0].workdir or find_value("worker", "directory", argv, environ) or os.curdir
    )


def _read_source(module: str, directory: str) -> bytes:
    """Return the text of a module without importing its packages, or nothing if it cannot be found."""
    package, *parts = module.split(".")
    try:
        spec = PathFinder.find_spec(package, [directory]) or find_spec(package)
        for part in parts:
            spec = spec and PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
        return Path(spec.origin).read_bytes() if spec and spec.origin else b""
    except (ImportError, OSError, ValueError):  # loading the app reports that
        return b""
