"""Restarts the worker with fresh code and settings, on HUP, a remote-control command or ``--reload``.

A separate process tries them out first (the preflight check). While that fails, the worker keeps running unchanged.
"""

from __future__ import annotations

import logging
import math
import subprocess
import time
from collections.abc import Callable

from greenworker.base.threads import LoopThread
from greenworker.service.ipc import MIN_RELOAD_TIME

logger = logging.getLogger(__name__)

PREFLIGHT_TIMEOUT = 60.0  # seconds to read the settings and import the app
STOP_TIMEOUT = 5.0
RESTART_REFUSED = "Not restarting, because the current code or settings failed to load:\n%s"

type SpawnPreflight = Callable[[], "subprocess.Popen[str]"]


class Preflight:
    """Checks whether a newly started worker would come up. Not for concurrent use."""

    def __init__(self, spawn: SpawnPreflight | None) -> None:
        """``spawn`` starts a process that exits with 0 on success, and otherwise explains the problem on stderr.

        If it is None, the check always passes.
        """
        self._spawn = spawn
        self._process: subprocess.Popen[str] | None = None

    def run(self) -> str | None:
        """Run the check and wait for it. Return the problem with the code or settings, or None."""
        if self._spawn is None:
            return None
        try:
            self._process = process = self._spawn()
        except OSError as exc:
            return f"cannot start a process to check them: {exc}"
        try:
            stderr = process.communicate(timeout=PREFLIGHT_TIMEOUT)[1]
            if process.returncode == 0:
                return None
            return stderr.rstrip() or f"the process exited with code {process.returncode}"
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait(STOP_TIMEOUT)  # not communicate(): a subprocess of the app may hold the pipe open
            return f"reading the settings and importing the app took more than {PREFLIGHT_TIMEOUT:g} s"
        finally:
            self._process = None

    def stop(self) -> None:
        """Kill the check's process, if there is one. Thread-safe."""
        process = self._process
        if process is not None:
            process.kill()


class Restarter:
    """Restarts the worker on request, provided that the preflight check passes."""

    def __init__(self, spawn: SpawnPreflight | None, restart: Callable[[], None]) -> None:
        """``spawn`` is as for Preflight. ``restart`` initiates the restart, without waiting."""
        self._restart = restart
        self._preflight = Preflight(spawn)
        self._thread = LoopThread("restart", self._serve)
        self._requested_at = -math.inf  # monotonic
        self._problem: str | None = None  # that the latest check found

    @property
    def in_progress(self) -> bool:
        """Whether a check is running, or a restart was requested just now. Thread-safe."""
        return self._thread.running or time.monotonic() - self._requested_at < MIN_RELOAD_TIME

    @property
    def has_failed(self) -> bool:
        """Whether the latest request was refused. Thread-safe."""
        return not self.in_progress and self._problem is not None

    def request(self) -> None:
        """Request a restart, without waiting. A running check is repeated, since it may have read outdated files."""
        self._requested_at = time.monotonic()
        self._thread.start()

    def stop(self) -> None:
        """Cancel any pending request. Idempotent."""
        self._thread.stop(0.0)
        self._preflight.stop()
        self._thread.stop(STOP_TIMEOUT)

    def _serve(self) -> None:
        self._problem = problem = self._preflight.run()
        if self._thread.stopping:
            return
        if problem is not None:
            logger.error(RESTART_REFUSED, problem)
            return
        logger.warning("Restarting with the current code and settings once running tasks have finished")
        self._restart()
