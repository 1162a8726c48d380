"""Notices when the project's code starts greenlets or timeouts of gevent or eventlet, which need a patched process.

Rule: only the project's own calls count. The patched standard library makes such calls too, and so do libraries that
have found the process patched. All of those work as well in an unpatched one.

Runs in children are watched too. They are not patched, so a task that is seen to use gevent there goes green.
"""

from __future__ import annotations

import functools
import importlib
import sys
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any

from greenworker.green.patching import GREEN_POOLS
from greenworker.green.unpatching import is_patched_by_project

GEVENT_LIBRARIES = frozenset({"grequests"})  # they do not adapt to an unpatched process
NOT_THE_PROJECT = sys.stdlib_module_names | {"greenworker", "celery", *GREEN_POOLS}
# These act on behalf of their caller.
HELPER_MODULES = frozenset(
    {
        *("gevent.greenlet", "gevent.pool", "gevent.timeout"),
        *("eventlet.greenthread", "eventlet.greenpool", "eventlet.timeout"),
    }
)
INTERNAL_HELPER = "_start_new_or_dummy"  # gevent's locks and queues call it from C, so their frames are missing


def watch_direct_use(pool: str, task_modules: Iterable[str], notify: Callable[[], None]) -> None:
    """From now on, call ``notify`` in the code that uses the library of ``pool``, unless children are patched too."""
    if pool not in GREEN_POOLS or is_patched_by_project():
        return
    packages = GEVENT_LIBRARIES | {module.partition(".")[0] for module in task_modules}

    def check(spawned: object = None, *, depth: int = 1) -> None:
        try:
            caller = sys._getframe(depth)
        except ValueError:  # a greenlet that has run only C code
            return
        if _is_called_by_project(caller, packages):
            notify()

    def watch(owner: Any, name: str) -> None:
        original = getattr(owner, name)

        @functools.wraps(original)
        def watched(*args: Any, **kwargs: Any) -> Any:
            check(depth=2)
            return original(*args, **kwargs)

        setattr(owner, name, watched)

    library = importlib.import_module(pool)
    watch(library.Timeout, "__init__")
    if pool == "gevent":
        library.Greenlet.add_spawn_callback(check)
    else:
        watch(library.greenthread.GreenThread, "__init__")
        watch(library.greenthread, "_spawn_n")  # as in the backend: eventlet has no spawn hook


def _is_called_by_project(frame: FrameType | None, packages: frozenset[str]) -> bool:
    while frame is not None and frame.f_code.co_name != INTERNAL_HELPER:
        module = str(frame.f_globals.get("__name__"))
        if module not in HELPER_MODULES:
            package = module.partition(".")[0]
            is_installed = "-packages/" in frame.f_code.co_filename
            return package not in NOT_THE_PROJECT and (package in packages or not is_installed)
        frame = frame.f_back
    return False
