"""Starts the worker anew, with code and settings as they are then: for a HUP, remote control, or ``--reload``.

They are first tried by a process of its own. As long as that finds a fault, the worker goes on as it was.
"""

from __future__ import annotations

import logging
import math
import subprocess
import time
from collections.abc import Callable

from greenworker.base.threads import LoopThread
from greenworker.service.ipc import SHORTEST_RELOAD

logger = logging.getLogger(__name__)

TRIAL_TIMEOUT = 60.0  # seconds for settings to be read and the app to be imported
STOP_TIMEOUT = 5.0
NO_RESTART = "No restart, for the present code and settings cannot be used:\n%s"

Try = Callable[[], "subprocess.Popen[str]"]


class Trial:
    """Finds out whether a worker that is started now could work. One caller at a time."""

    def __init__(self, begin: Try | None) -> None:
        """``begin`` starts a process that ends with 0 if it could, and else says on standard error why not. None: that
        is not known, so no fault is found.
        """
        self._begin = begin
        self._process: subprocess.Popen[str] | None = None

    def fault(self) -> str | None:
        """What is wrong with the code or the settings, or None. Waits for the process."""
        if self._begin is None:
            return None
        try:
            self._process = trial = self._begin()
        except OSError as exc:
            return f"no process can be started to try them: {exc}"
        try:
            said = trial.communicate(timeout=TRIAL_TIMEOUT)[1]
            return said.rstrip() or f"it ended the process ({trial.returncode})" if trial.returncode else None
        except subprocess.TimeoutExpired:
            trial.kill()
            trial.wait(STOP_TIMEOUT)  # not communicate(): a process that the app has started may hold the pipe open
            return f"reading the settings and importing the app takes more than {TRIAL_TIMEOUT:g} s"
        finally:
            self._process = None

    def stop(self) -> None:
        """End the process, if there is one. Any thread may call it."""
        trial = self._process
        if trial is not None:
            trial.kill()


class Restarts:
    """Restarts the worker when it is asked to, if the trial finds no fault."""

    def __init__(self, begin: Try | None, restart: Callable[[], None]) -> None:
        """``begin`` as for Trial. ``restart`` begins the restart itself; it does not wait."""
        self._restart = restart
        self._trial = Trial(begin)
        self._thread = LoopThread("restart", self._serve)
        self._asked_at = -math.inf  # monotonic

    @property
    def goes_on(self) -> bool:
        """Whether it is being tried, or was asked for a moment ago. Any thread may ask."""
        return self._thread.running or time.monotonic() - self._asked_at < SHORTEST_RELOAD

    def ask(self) -> None:
        """Does not wait. If a trial is running, there will be another: it may have read what was changed since."""
        self._asked_at = time.monotonic()
        self._thread.start()

    def stop(self) -> None:
        """Forget what was asked for. Harmless twice."""
        self._thread.stop(0.0)
        self._trial.stop()
        self._thread.stop(STOP_TIMEOUT)

    def _serve(self) -> None:
        fault = self._trial.fault()
        if self._thread.stopping:
            return
        if fault is not None:
            logger.error(NO_RESTART, fault)
            return
        logger.warning("Starting again, with the present code and settings, when the running tasks are done")
        self._restart()
