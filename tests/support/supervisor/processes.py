"""How tests wait for a supervisor's processes."""

from __future__ import annotations

import psutil

TIMEOUT = 60.0


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
