"""How many calls to limited hosts a task name's tasks are about to make, and how many they may. Times are monotonic.

Most tasks load something before their call, so a backlog would be in the slots before its first call waits. Rules:

* A task that has started counts as a waiting call until it makes one, ends, or has run for ARRIVAL_TIME.
* The tasks that have got through in the last RECENT_TIME earn further starts: those that have ended, and those that
  have run on without a call. So starts speed up until the host is busy. Turns would be the wrong measure, because a
  task may make many calls, to several hosts.

Calls do not say which run makes them, so each is taken for that of the oldest task.
"""

from __future__ import annotations

from collections import deque

# In seconds
ARRIVAL_TIME = 1.2  # the manual promises a second
RECENT_TIME = 2.0  # longer than ARRIVAL_TIME, or the starts of tasks that run for long would never speed up


class RecentCount:
    """The sum of what was added in the last RECENT_TIME."""

    def __init__(self) -> None:
        self._added: deque[tuple[float, int]] = deque()
        self._sum = 0

    def add(self, now: float, count: int) -> None:
        if count:
            self._added.append((now, count))
            self._sum += count

    def at(self, now: float) -> int:
        while self._added and self._added[0][0] <= now - RECENT_TIME:
            _, count = self._added.popleft()
            self._sum -= count
        return self._sum


class ExpectedCalls:
    """The tasks of one name that have started, and have not made a call."""

    def __init__(self) -> None:
        self._young: deque[float] = deque()  # when they started
        self._old = 0  # those that have run for ARRIVAL_TIME
        self._arrivals = 0  # in total, like the next
        self._ended = 0
        self._updated_at = 0.0
        self._recently_ended = RecentCount()
        self._recently_aged = RecentCount()

    @property
    def count(self) -> int:
        """The number that count as waiting calls."""
        return len(self._young)

    @property
    def count_old(self) -> int:
        """The number that have run for ARRIVAL_TIME."""
        return self._old

    def count_ended(self, now: float) -> int:
        """Return how many tasks have ended lately."""
        return self._recently_ended.at(now)

    def count_aged(self, now: float) -> int:
        """Return how many tasks have lately run on without a call."""
        return max(0, self._recently_aged.at(now))

    def on_start(self, now: float) -> None:
        self._young.append(now)

    def update(self, now: float, *, arrivals: int, ended: int, not_waiting: int) -> None:
        """Take the name's totals of calls and of runs, and the number of its running tasks that wait for no turn."""
        new_arrivals = arrivals - self._arrivals
        aged = -min(new_arrivals, self._old)  # these have called after all
        self._remove_oldest(new_arrivals)
        self._remove_oldest(self._old + len(self._young) - not_waiting)  # these must have ended
        while self._young and self._young[0] <= now - ARRIVAL_TIME:
            self._young.popleft()
            self._old += 1
            aged += 1
        # Nobody asks while no task waits to start, so the changes since then may be from long ago.
        if now < self._updated_at + RECENT_TIME:
            self._recently_ended.add(now, ended - self._ended)
            self._recently_aged.add(now, aged)
        self._arrivals = arrivals
        self._ended = ended
        self._updated_at = now

    def _remove_oldest(self, count: int) -> None:
        old = max(0, min(count, self._old))
        self._old -= old
        for _ in range(min(count - old, len(self._young))):
            self._young.popleft()
