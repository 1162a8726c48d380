"""Notices when code forks, starts a process with multiprocessing, or opens a pseudo-terminal."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from typing import Any

from greenworker.green.patching import call_when_imported

FORK = "a run has forked or used multiprocessing"
TERMINAL = "a run has opened a pseudo-terminal"


def watch_forks(notify: Callable[[str], None]) -> None:
    """From now on, call ``notify`` with FORK or TERMINAL, in the code that causes it. ``subprocess`` does not count."""

    def before_fork() -> None:
        caller = sys._getframe().f_back
        if caller is not None and caller.f_globals.get("__name__") not in ("subprocess", "gevent.os"):
            notify(FORK)

    def watch(owner: Any, name: str, event: str) -> None:
        original = getattr(owner, name)

        @functools.wraps(original)
        def watched(*args: Any, **kwargs: Any) -> Any:
            notify(event)
            return original(*args, **kwargs)

        setattr(owner, name, watched)

    os.register_at_fork(before=before_fork)
    watch(os, "openpty", TERMINAL)
    module = "multiprocessing.process"  # its spawn method, which joblib uses too, does not fork
    call_when_imported(module, lambda: watch(sys.modules[module].BaseProcess, "start", FORK))
