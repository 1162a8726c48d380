"""How many calls to limited hosts a task name's tasks are about to make, and how many they may. Times are monotonic.

Most tasks load something before their call, so a backlog would be in the slots before its first call waits. Rules:

* A task that has started counts as a waiting call until it makes one, ends, or has run for ARRIVAL_TIME.
* A name may have as many such tasks as have got through in the last RECENT_TIME, by a turn or without a call. So its
  starts speed up until the host is busy, and no call waits much longer than that time.

Calls do not say which run makes them, so each is taken for that of the oldest task.
"""

from __future__ import annotations

from collections import deque

# In seconds
ARRIVAL_TIME = 1.0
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
        self._turns = 0
        self._updated_at = 0.0
        self._recent_turns = RecentCount()
        self._recent_without_call = RecentCount()

    @property
    def count(self) -> int:
        """The number that count as waiting calls."""
        return len(self._young)

    def count_turns(self, now: float) -> int:
        """Return how many calls have had their turn lately."""
        return self._recent_turns.at(now)

    def count_recent(self, now: float) -> int:
        """Return how many tasks have got through lately."""
        return self.count_turns(now) + max(0, self._recent_without_call.at(now))

    def on_start(self, now: float) -> None:
        self._young.append(now)

    def update(self, now: float, *, arrivals: int, turns: int, not_waiting: int) -> None:
        """Take the name's totals of calls and of turns, and the number of its running tasks that wait for no turn."""
        new_arrivals = arrivals - self._arrivals
        old_callers = min(new_arrivals, self._old)
        self._remove_oldest(new_arrivals)
        without_call = self._remove_oldest(self._old + len(self._young) - not_waiting)  # these must have ended
        while self._young and self._young[0] <= now - ARRIVAL_TIME:
            self._young.popleft()
            self._old += 1
            without_call += 1
        # Nobody asks while no task waits to start, so the changes since then may be from long ago.
        if now < self._updated_at + RECENT_TIME:
            self._recent_turns.add(now, turns - self._turns)
            self._recent_without_call.add(now, without_call - old_callers)
        self._arrivals = arrivals
        self._turns = turns
        self._updated_at = now

    def _remove_oldest(self, count: int) -> int:
        """Remove up to ``count`` tasks, and return how many of them were young."""
        count = max(0, count)
        old = min(count, self._old)
        self._old -= old
        young = min(count - old, len(self._young))
        for _ in range(young):
            self._young.popleft()
        return young
