"""Identifies the process whose hub runs the tasks, for patches that must not apply in the processes that tasks fork."""

from __future__ import annotations

import os


class HubProcess:
    """``pid`` is also the native id of the hub's thread. It changes when a worker is forked, so do not keep a copy."""

    def __init__(self) -> None:
        self.pid = os.getpid()


HUB_PROCESS = HubProcess()
