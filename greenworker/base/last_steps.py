"""What a worker's process does last, after the project's threads and exit handlers, which may still need it."""

from __future__ import annotations

import atexit
from collections.abc import Callable


class LastSteps:
    """Exit handlers run in reverse order, so these need a place that was reserved before the project was imported."""

    def __init__(self) -> None:
        self.is_reserved = False  # it is not if the worker is embedded in another program
        self._steps: list[Callable[[], object]] = []

    def reserve(self) -> None:
        """Have the steps run after the exit handlers that are registered from now on."""
        self.is_reserved = True
        atexit.register(self._run)

    def add(self, step: Callable[[], object]) -> None:
        """Have ``step`` called at exit, if ``is_reserved``."""
        self._steps.append(step)

    def _run(self) -> None:
        while self._steps:
            self._steps.pop()()


last_steps = LastSteps()  # the exit is the process's, so there is one
