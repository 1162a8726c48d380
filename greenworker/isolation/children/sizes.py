"""Allows more child processes than prefork would have only while each is small, and none has a GPU device open.

Rule: a task name has to show its size first, because a task may load its model at any point of its first run.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from greenworker.base.resources import anonymous_bytes
from greenworker.base.units import MIB
from greenworker.isolation.children.process import ChildProcess

logger = logging.getLogger("greenworker.isolation.sizes")  # the released name

LARGE_BYTES = 100 * MIB  # beyond what a child has inherited
GPU_DEVICES = ("/dev/nvidia", "/dev/kfd", "/dev/dri/", "/dev/accel", "/dev/dxg")
MEASURE_INTERVAL = 0.5  # seconds, for each task name
WARM_UP_DELAY = 2.0  # seconds after which a run is measured although it has not ended


class ChildSizes:
    """What the children of each task name hold. It changes its collections by single operations, and needs no lock."""

    def __init__(self, processes: int) -> None:
        """``processes`` is the number of children that prefork would have."""
        self._processes = processes
        self._small_names: set[str] = set()
        self._large_children: set[ChildProcess] = set()
        self._measure_at: dict[str, float] = {}  # by task name (monotonic)
        self._has_logged = False

    def admits(self, name: str, *, busy: int, own: int) -> bool:
        """Return whether a task may take a child while ``busy`` are in use, ``own`` of them by its name."""
        if self._has_large_child():
            return busy < self._processes
        return name in self._small_names or own < self._processes

    def admits_extra(self, name: str, running: Sequence[str]) -> bool:
        """Return whether a task is likely to stay small, in an extra child beside the ``running`` tasks."""
        if name in self._small_names:
            return True
        if self._has_large_child():  # this name may load the same model
            return False
        unmeasured = sum(each not in self._small_names for each in running)
        return unmeasured < self._processes

    def _has_large_child(self) -> bool:
        return any(not child.retired for child in self._large_children.copy())

    def measure(self, name: str, child: ChildProcess, now: float) -> None:
        """Look at a child that runs a task of this name, or has just done so."""
        if now < self._measure_at.get(name, 0.0):
            return
        try:
            holding = describe_holding(child.pid, child.server_pid)
        except OSError:  # it has exited
            return
        self._measure_at[name] = now + MEASURE_INTERVAL
        self._large_children -= {each for each in self._large_children.copy() if each.retired or each is child}
        if not holding:
            self._small_names.add(name)
            return
        self._small_names.discard(name)
        self._large_children.add(child)
        if not self._has_logged:
            self._has_logged = True
            logger.info(
                "A child that runs %s holds %s, so up to %d such children run at once, as in prefork. "
                "Set --children for more",
                name,
                holding,
                self._processes,
            )


def describe_holding(pid: int, parent: int) -> str:
    """Return what makes a forked process large, or "" if it is small. Raise OSError if it is gone."""
    grown = anonymous_bytes(pid) - anonymous_bytes(parent)
    if grown >= LARGE_BYTES:
        return f"{grown / MIB:,.0f} MiB"
    return gpu_device(pid)


def gpu_device(pid: int) -> str:
    """Return a GPU device that a process has open, or ""."""
    with suppress(OSError):  # it has exited. And after --uid, only root may list them
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):  # it has been closed
                target = str(descriptor.readlink())
                if target.startswith(GPU_DEVICES):
                    return target
    return ""
