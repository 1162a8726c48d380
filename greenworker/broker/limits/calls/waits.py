"""How many calls wait for each host's limit, and for how long."""

from __future__ import annotations

import heapq
import time
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any

from greenworker.broker.limits.calls.rules import HostLimit

MAX_HOSTS = 500  # that are remembered, besides those for which calls wait
MAX_LISTED = 20
NEW_WEIGHT = 0.05  # of a call in the mean: roughly the last twenty count
RECENT = 60.0  # seconds


@dataclass(slots=True)
class _Waits:
    limit: HostLimit
    waiting: int = 0
    calls: int = 0
    seconds: float = 0.0  # of a recent call
    total_seconds: float = 0.0
    ended_at: float = 0.0  # monotonic, like the next
    moved_at: float = 0.0  # when the line last began, or lost a call

    def describe(self) -> dict[str, Any]:
        """``wait_seconds`` is the wait of a recent call, or for how long the line has stood still."""
        seconds = max(self.seconds, time.monotonic() - self.moved_at) if self.waiting else self.seconds
        return {
            "waiting": self.waiting,
            "wait_seconds": seconds,
            "limit": self.limit.max_running or None,
            "reason": f"[host {self.limit.pattern}]",
        }


class HostWaits:
    """The arbiter's thread writes it. Any thread may call the last three methods."""

    def __init__(self) -> None:
        self._hosts: dict[str, _Waits] = {}
        self._idle: OrderedDict[str, None] = OrderedDict()  # those for which no call waits, the longest idle first

    def on_arrival(self, host: str, limit: HostLimit) -> None:
        waits = self._hosts.setdefault(host, _Waits(limit))
        if not waits.waiting:
            waits.moved_at = time.monotonic()
        waits.waiting += 1
        self._idle.pop(host, None)

    def on_departure(self, host: str, seconds: float) -> None:
        waits = self._hosts[host]
        waits.waiting -= 1
        waits.calls += 1
        waits.total_seconds += seconds
        waits.seconds += max(NEW_WEIGHT, 1 / waits.calls) * (seconds - waits.seconds)
        waits.ended_at = waits.moved_at = time.monotonic()
        if not waits.waiting:
            self._idle[host] = None
        if len(self._idle) > MAX_HOSTS:
            oldest, _ = self._idle.popitem(last=False)
            del self._hosts[oldest]

    def limiting_section(self, host: str, notable: float) -> str | None:
        """Return the section of a host whose calls wait for over ``notable`` seconds, now or on average."""
        waits = self._hosts.get(host)
        if waits is None:
            return None
        present = waits.describe()
        mean = waits.total_seconds / max(1, waits.calls)
        is_limiting = mean > notable or (waits.waiting and present["wait_seconds"] > notable)
        return present["reason"] if is_limiting else None

    def named_hosts(self) -> list[str]:
        """Return some hosts that have been called and have a section of their own, however long ago."""
        return [host for host, each in self._hosts.copy().items() if each.limit.is_named][:MAX_LISTED]

    def report(self) -> dict[str, dict[str, Any]]:
        """Describe the hosts with the worst waits."""
        since = time.monotonic() - RECENT
        recent = [(host, each) for host, each in self._hosts.copy().items() if each.waiting or each.ended_at > since]
        worst = heapq.nlargest(MAX_LISTED, recent, key=lambda pair: (pair[1].waiting, pair[1].seconds))
        return {host: each.describe() for host, each in worst}
