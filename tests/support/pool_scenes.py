"""What scenes in a patched process need to drive a pool: imported there, by ``run_patched`` sources."""

from __future__ import annotations

import threading

from greenworker.green.backends import library
from greenworker.pool.base import Pool
from greenworker.worker.pool import make_pool


def started_pool(name: str, size: int, *, reuse: bool = True) -> Pool:
    """A pool of that name, started."""
    pool = make_pool(name, library(name), size, reuse=reuse, wake=lambda: None)
    pool.start()
    return pool


class Gate:
    """A job body that waits to be let through; knows how many wait in it."""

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
        """Let all through, now and later."""
        self._open.set()
