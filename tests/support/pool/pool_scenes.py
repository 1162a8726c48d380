"""Helpers for the programs that drive a pool in a patched process."""

from __future__ import annotations

import threading

from greenworker.green.backends import get_backend
from greenworker.pool.base import Pool
from greenworker.worker.steps import make_pool


def started_pool(name: str, size: int, *, reuse: bool = True) -> Pool:
    """Create and start the pool called ``name``."""
    pool = make_pool(name, get_backend(name), size, reuse=reuse, wake=lambda: None)
    pool.start()
    return pool


class Gate:
    """A job that blocks until the gate is opened. ``inside`` counts the jobs that are blocked."""

    def __init__(self) -> None:
        self._open = threading.Event()
        self.inside = 0

    def __call__(self, run: object = None) -> None:
        self.inside += 1
        try:
            self._open.wait(20)
        finally:
            self.inside -= 1

    def open(self) -> None:
        """Release all current and future jobs."""
        self._open.set()
