"""State shared by all Apps of a process: the tasks of reusable packages, and the current App.

``_PROCESS`` is module-level state, which greenworker otherwise avoids (signal receivers are the only other case). A
shared task is defined at import time by code that knows no App, possibly before one exists, so its definition must be
stored where every App can find it. The current App is stored there too, and is used only to send shared tasks and
signatures that have no App.
"""

from __future__ import annotations

import importlib
import weakref
from collections.abc import Callable, Hashable
from typing import Any

from greenworker.app.client import Client
from greenworker.errors import AppError


class Process:
    """All shared tasks and Apps of this process. Modified only at import time."""

    def __init__(self) -> None:
        self.shared: dict[Hashable, Callable[[Any], object]] = {}  # each registers its task with an App
        self.apps: weakref.WeakSet[Client] = weakref.WeakSet()
        self.current: Client | None = None


_PROCESS = Process()


def share(key: Hashable, register: Callable[[Any], object]) -> None:
    """Call ``register`` with every existing and future App. A later call with the same key replaces this one."""
    for app in tuple(_PROCESS.apps):
        register(app)
    _PROCESS.shared[key] = register


def join_process(app: Client) -> None:
    """Register all existing and future shared tasks with a new App."""
    for register in tuple(_PROCESS.shared.values()):
        register(app)
    _PROCESS.apps.add(app)


def set_current(app: Client) -> None:
    """Send shared tasks through ``app`` from now on. A worker calls this with its App."""
    _PROCESS.current = app


def current_app() -> Client | None:
    """Return the App that shared tasks are sent through, or None if there is none yet."""
    return _PROCESS.current


def named_app(name: str) -> Client | None:
    """Return the App with this name, preferring the current one if there are several."""
    named = [app for app in tuple(_PROCESS.apps) if app.name == name]
    return _PROCESS.current if _PROCESS.current in named else next(iter(named), None)


def app_again(name: str, module: str | None) -> Client:
    """Unpickle an App: return this process's own App of that name. Pickles refer to this function by name.

    If there is none yet, import ``module``, which creates it. Raises AppError if there is still none.
    """
    app = named_app(name)
    if app is None and module is not None:
        importlib.import_module(module)
        app = named_app(name)
    if app is None:
        raise AppError(
            f"this was pickled with the App {name!r}, but this process has no App of that name: import the module "
            "that creates it first"
        )
    return app
