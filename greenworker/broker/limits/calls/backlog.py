"""How many calls of each task name wait for each section ``[host NAME]``.

Hosts that only sections with wildcards match are left out, so that one slow host cannot hold up a task name that
calls many.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable
from typing import NamedTuple

from greenworker.broker.limits.calls.rules import HostLimit

LONG_WAIT = 2.5  # seconds


class WaitingCalls(NamedTuple):
    """The number of one task name's ``calls`` that wait for ``limit``."""

    limit: HostLimit
    calls: int


class CallBacklog:
    """The arbiter's thread writes it. Any thread may call the first four methods, which never block.

    The ``listeners`` get a task name after one of its numbers has fallen. No call is admitted until they return.
    """

    def __init__(self, named_limits: Iterable[HostLimit]) -> None:
        self.all_hosts = [WaitingCalls(limit, 0) for limit in named_limits]  # as for a name that has called them all
        self.listeners: list[Callable[[str], object]] = []
        self._waiting: dict[str, dict[tuple[str, str], WaitingCalls]] = {}  # by task name, and then by limit
        self._arrivals: Counter[str] = Counter()  # by task name, like the next two
        self._long_wait_at: dict[str, float] = {}
        self._closed_until: dict[str, float] = {}
        self._fallen: set[str] = set()  # task names that the listeners have yet to get

    def of(self, task_name: str) -> list[WaitingCalls]:
        """Return one entry for each limit that this task name has ever called, even if none of its calls waits."""
        return list(self._waiting.get(task_name, {}).values())

    def count_arrivals(self, task_name: str) -> int:
        """Return how many calls of this task name have ever asked for their turn."""
        return self._arrivals[task_name]

    def long_wait_at(self, task_name: str) -> float:
        """Return the monotonic time at which one of its calls last ended a wait of more than LONG_WAIT."""
        return self._long_wait_at.get(task_name, -math.inf)

    def closed_until(self, task_name: str) -> float:
        """Return the monotonic time until which a host that this task name calls takes no call."""
        return self._closed_until.get(task_name, -math.inf)

    def note_wait(self, task_name: str, seconds: float, now: float) -> None:
        """Note for how long a call has waited, whether it goes ahead or has given up."""
        if seconds > LONG_WAIT:
            self._long_wait_at[task_name] = now

    def note_closed(self, task_name: str, limit: HostLimit, until: float) -> None:
        """Note that a call of this task name cannot start before that time."""
        if limit.is_named and task_name:
            self._closed_until[task_name] = max(until, self.closed_until(task_name))

    def change(self, task_name: str, limit: HostLimit, by: int) -> None:
        """Count calls that begin to wait, or that end their wait if ``by`` is negative."""
        if not (limit.is_named and task_name):
            return
        sections = self._waiting.setdefault(task_name, {})
        key = limit.pattern, limit.key
        calls = by + sections.get(key, WaitingCalls(limit, 0)).calls
        sections[key] = WaitingCalls(limit, calls)
        if by < 0:
            self._fallen.add(task_name)
        else:
            self._arrivals[task_name] += by

    def notify(self) -> None:
        """Tell the listeners of the task names whose number has fallen since the last call."""
        while self._fallen:
            task_name = self._fallen.pop()
            for listener in self.listeners:
                listener(task_name)
