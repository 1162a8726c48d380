"""The limit on a task name's runs in the database. It changes by experiment, and keeps a change that has helped."""

from __future__ import annotations

from collections.abc import Callable

from greenworker.green.cpu_wait import SATURATED

MIN_IN_DATABASE = 2  # one task computes while the other waits
MIN_SAMPLES, MIN_PERIOD = 4, 0.1  # for a mean time in the database; the second in seconds
SLOWER, MUCH_SLOWER = 1.5, 4.0  # times the earlier mean. Doubling the tasks at a bottleneck doubles their time
RETRY_PERIODS, MAX_RETRY_DELAY = 20, 30.0  # until a failed doubling is tried again; the second in seconds


class DatabaseLimit:
    """With how many of a name's tasks in the database no more of them start.

    It doubles while that leaves the time that each spends there about the same, as with slow queries or a distant
    server. It does not if they wait for each other's locks, for the server's CPUs or for the event loop.
    """

    def __init__(self) -> None:
        self.limit = MIN_IN_DATABASE
        self.seconds = 0.0  # the mean time in the database under the last limit that was kept
        self.was_reached = False  # set by the pool when it holds a task for this limit
        self._before: int | None = None  # the limit before a doubling that has yet to prove itself
        self._retry_at = 0.0
        self._period: tuple[float, float] | None = None  # when it began, and the event loop's busy time then
        self._count, self._total = 0, 0.0
        self._warmup = MIN_IN_DATABASE  # uses that do not count, because they also connect and import

    def add(self, began: float, now: float, busy_time: Callable[[], float], slack: float = 0.0) -> None:
        """Count one use of the database: a query, a transaction, or the rest of a task that has run raw SQL.

        ``slack`` is a time there that is too short to matter to these tasks.
        """
        if self._warmup:
            self._warmup -= 1
            return
        if self._period is None:
            self._period = began, busy_time()
        since, busy = self._period
        if began < since:
            return
        self._count += 1
        self._total += now - began
        if self._count < max(MIN_SAMPLES, self.limit) or now - since < MIN_PERIOD:
            return
        mean, before, self._before = self._total / self._count, self._before, None
        if before is not None and mean > max(SLOWER * self.seconds, slack):
            self.limit, self._retry_at = before, now + min(MAX_RETRY_DELAY, RETRY_PERIODS * (now - since))
        elif mean > max(MUCH_SLOWER * self.seconds, 2 * slack) and self.limit > MIN_IN_DATABASE:
            self.limit = MIN_IN_DATABASE
        else:
            self.seconds = mean if before is None else min(mean, self.seconds)
            could_help = 2 * mean < slack or busy_time() - busy < SATURATED * (now - since)
            if self.was_reached and now >= self._retry_at and could_help:
                self._before, self.limit = self.limit, 2 * self.limit
        self._period, self._count, self._total, self.was_reached = (now, busy_time()), 0, 0.0, False
