"""What the limits of the hosts are, whether they are closed, and whose calls wait for them, for operators.

Rule: this only reads the arbiter's state, by operations that are atomic. So any thread may ask, and no call pays.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Any, NamedTuple

from greenworker.broker.limits.calls.backlog import CallBacklog
from greenworker.broker.limits.calls.line import Line
from greenworker.broker.limits.calls.rules import HostLimit, HostRules


class Pause(NamedTuple):
    """No call starts for ``seconds``. The ``reason`` is "Retry-After" or "quota", or empty without a pause."""

    seconds: float = 0.0
    reason: str = ""


class HostStatus:
    """``lines`` are the arbiter's, by their keys."""

    def __init__(self, rules: HostRules, lines: dict[tuple[str, bool, bool], Line], backlog: CallBacklog) -> None:
        self._rules = rules
        self._lines = lines
        self._backlog = backlog

    def describe(self, host: str) -> dict[str, Any]:
        """Return the fields of a host's row in ``inspect services`` that its sections decide, if it has any."""
        limit = self._rules.find(host)
        if limit is None:
            return {}
        return self.describe_limit(limit)

    def describe_limit(self, limit: HostLimit) -> dict[str, Any]:
        """Like ``describe``."""
        fields: dict[str, Any] = {"reason": f"[host {limit.pattern}]"}
        if limit.max_running:
            fields.update(limit=limit.max_running, running_scope=limit.section.running_scope)
        if limit.rate is not None:
            fields.update(rate_limit=limit.section.rate_limit, rate_scope=limit.section.rate_scope)
        pause = self.pause_of(limit)
        if pause.reason:
            fields.update(pause_seconds=pause.seconds, pause_reason=pause.reason)
        return fields

    def pause_of(self, limit: HostLimit) -> Pause:
        """Return the longer of the host's own pause and the time for which its quota is used up."""
        line = self.last_line(limit)
        if line is None:
            return Pause()
        now = time.monotonic()
        pauses = [Pause()]
        if line.hold is not None and line.hold.until > now:
            pauses.append(Pause(line.hold.until - now, "Retry-After"))
        if line.rate is not None and (seconds := line.rate.used_up_for(now)):
            pauses.append(Pause(seconds, "quota"))
        return max(pauses)

    def last_line(self, limit: HostLimit) -> Line | None:
        """Return the line that has a limit's rate and its hold, unless that is idle."""
        if limit.rate_key:
            return self._lines.get((limit.rate_key, False, True))
        return self._lines.get((limit.key, bool(limit.max_running), limit.rate is not None))

    def named_limits_of(self, task_name: str) -> list[HostLimit]:
        """Return the limits that can hold a task name in the queue, of the hosts that it has called."""
        return [each.limit for each in self._backlog.of(task_name)]

    def count_calls(self, task_name: str) -> int:
        """Return how many calls a task name has ever made under those limits."""
        return self._backlog.count_arrivals(task_name)

    def waiting_calls(self) -> Mapping[str, Counter[HostLimit]]:
        """Count the calls that wait now, by task name and limit."""
        counts: defaultdict[str, Counter[HostLimit]] = defaultdict(Counter)
        calls = Counter((call.task_name, call.host) for line in self._lines.copy().values() for call in line.waiting())
        for (task_name, host), count in calls.items():
            limit = self._rules.find(host)
            assert limit is not None
            counts[task_name][limit] += count
        return counts
