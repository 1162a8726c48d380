"""Which hosts a task name usually calls. That tells the task's own service from the hosts of its customers."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Sequence

from greenworker.execution.calls.hosts import Host

RECENT_RUNS = 16  # of which most must have called a host for it to be the task's own service
MAX_HOSTS = 10  # a run that calls more has no service of its own
ONE_HOST = 1.5  # hosts in an average run
RUN_WEIGHT = 0.1  # of one run, in that average
CUSTOMER_TIME = 120.0  # seconds for which a change of hosts shows that they are customers'


class Caller:
    """One task name. Only its runs that make calls count. Times are monotonic."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.changed_hosts_at = -math.inf  # when two runs in a row last had no host in common
        self._ended = 0
        self._hosts_per_run = 1.0
        self._last_hosts: set[Host] = set()
        self._recent: deque[Sequence[Host]] = deque()
        self._counts: Counter[Host] = Counter()  # of the recent runs that have called each host
        self._services: list[Host] = []  # the hosts that most of them have called

    def has_other_hosts(self, now: float) -> bool:
        """Return whether its runs have lately called different hosts, as with customers' webhooks."""
        return now < self.changed_hosts_at + CUSTOMER_TIME

    def on_first_call(self, host: Host) -> None:
        """Count a run at once if it will probably call no other host, so that this call is already judged rightly."""
        if self._hosts_per_run < ONE_HOST:
            self._add_run([host])

    def on_ended(self, hosts: Sequence[Host], now: float) -> None:
        """Count a run that has called these hosts."""
        self._ended += 1
        weight = max(RUN_WEIGHT, 1 / self._ended)
        self._hosts_per_run += weight * (min(2, len(hosts)) - self._hosts_per_run)
        if self._hosts_per_run >= ONE_HOST:
            self._add_run(hosts)
        if self._last_hosts and self._last_hosts.isdisjoint(hosts):
            self.changed_hosts_at = now
        self._last_hosts = set(hosts)

    def _add_run(self, hosts: Sequence[Host]) -> None:
        """Count the hosts of a run, and decide again which are its services."""
        if len(hosts) > MAX_HOSTS:
            hosts = ()
        self._recent.append(hosts)
        self._counts.update(hosts)
        if len(self._recent) > RECENT_RUNS:
            for host in self._recent.popleft():
                self._counts[host] -= 1
                if not self._counts[host]:
                    del self._counts[host]
        for host in self._services:
            host.users.discard(self)
        self._services = [host for host, count in self._counts.items() if 2 * count > len(self._recent)]
        for host in self._services:
            host.users.add(self)
