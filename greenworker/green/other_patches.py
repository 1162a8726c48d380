"""Stops a project from monkey-patching with another library than the pool's, which would crash the worker obscurely."""

from __future__ import annotations

import functools
import os
import select
import sys
from typing import Any

from greenworker.errors import PatchError
from greenworker.green.patching import GREEN_POOLS, call_when_imported

# By pool: the modules that offer its function for patching, and that function's name
PATCHERS = {"gevent": (("gevent.monkey",), "patch_all"), "eventlet": (("eventlet", "eventlet.patcher"), "monkey_patch")}


def refuse_other_patches(pool: str) -> None:
    """Have the functions of the other pools raise PatchError in the worker's own process, if they would break it."""
    for other, (modules, name) in PATCHERS.items():
        if other == pool or (other == "gevent" and pool not in GREEN_POOLS):  # native threads work under gevent
            continue
        for module in modules:
            call_when_imported(module, functools.partial(_guard, module, name, other, pool=pool, pid=os.getpid()))


def _guard(module: str, name: str, other: str, *, pool: str, pid: int) -> None:
    original = getattr(sys.modules[module], name)
    problem = (
        f"the project calls {module}.{name}(), which works only with the pool {other}: start the worker with "
        f"-P {other}, or remove that call"
    )

    @functools.wraps(original)
    def guarded(*args: Any, **kwargs: Any) -> Any:
        if os.getpid() != pid:  # a child process may do as it likes
            return original(*args, **kwargs)
        if pool in GREEN_POOLS:
            raise PatchError(problem)
        result = original(*args, **kwargs)
        if not hasattr(select, "poll"):  # eventlet has removed it, and the worker needs it
            raise PatchError(problem)
        return result

    setattr(sys.modules[module], name, guarded)
