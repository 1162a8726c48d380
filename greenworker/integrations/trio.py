"""Explains why trio does not run in green threads."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any


def install(_threads: object) -> None:
    """Make trio fail with a clear error. It needs unpatched locks and ``select.epoll``, which patching removes."""

    def epoll() -> None:
        raise RuntimeError(
            "trio cannot run in a process with green threads: set isolation = process for this task, or use a worker "
            "with [worker] pool = threads"
        )

    module: Any = sys.modules.get("trio._core._io_epoll")
    if module is not None:
        module.select = SimpleNamespace(**{**vars(module.select), "epoll": epoll})
