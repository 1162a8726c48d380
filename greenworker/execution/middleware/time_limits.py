"""Middleware that lets the time limits in ``[task PATTERN]`` override those in messages."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from greenworker.execution.middleware.base import Middleware
from greenworker.execution.request import Request


class FixedTimeLimits(Middleware):
    """Senders copy the limits in a task's code into its messages, where they would win over the section's."""

    def __init__(self, fixed: Mapping[str, Sequence[str]]) -> None:
        """``fixed`` maps task names to the limits that their sections set."""
        self._fixed = fixed

    @property
    def enabled(self) -> bool:
        return bool(self._fixed)

    def on_received(self, request: Request) -> None:
        for name in self._fixed.get(request.message.task, ()):
            setattr(request.message, name, None)
