"""The two limits that each task name adapts as it runs: on its running tasks, and on those in the database.

Both change by experiment, and keep a change only if it has helped. Neither reads a clock or touches the pool.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from greenworker.base.records import record

WINDOW = 100  # runs after which the usual share of failures is updated, and counting starts again
MIN_FAILURES = 3  # more than usual, for a cut
MIN_TRIAL_RUNS, TRIAL_FAILURES = 20, 6  # a trial lasts for that many runs, and until that many failures were expected
HEADROOM = 0.75  # of the concurrency at which tasks failed; the limit returns to that
PROBE_FACTOR = 1.25
FIRST_PROBE_DELAY, PROBE_INTERVAL = 30.0, 5.0  # seconds after a cut, and after a probe that did no harm

MIN_IN_DATABASE = 2  # one task computes while the other waits
MIN_SAMPLES, MIN_PERIOD = 4, 0.1  # for a mean time in the database; the second in seconds
SATURATED = 0.85  # the event loop's busy share above which more tasks in the database cannot help
SLOWER, MUCH_SLOWER = 1.5, 4.0  # times the earlier mean. Doubling the tasks at a bottleneck doubles their time
RETRY_PERIODS, MAX_RETRY_DELAY = 20, 30.0  # until a failed doubling is tried again; the second in seconds


@record
class Trial:
    """What was true before a cut that has yet to prove itself."""

    limit: int
    ceiling: int
    share: float  # of the runs that failed


class AutoLimit:
    """How many tasks of one name may run at once with ``concurrency = auto``.

    It grows while they succeed or wait. More failures than usual halve it, on trial: if they do not become rarer, load
    was not the cause, and the name gets its limit back. ``epoch`` changes with each such step, so that runs that
    started under another limit do not count.
    """

    def __init__(self, floor: int, maximum: int, log: Callable[[str], object]) -> None:
        """``log`` is called with the new state whenever the limit changes direction."""
        self.limit = self._floor = min(floor, maximum)
        self.reason = "it starts at one per core, and grows with the backlog"
        self.epoch = 0
        self._ceiling = self._maximum = maximum
        self._log = log
        self._is_falling = False
        self._trial: Trial | None = None
        self._usual = 0.0  # the share of runs that fail whatever the load
        self._runs = self._failures = 0  # in this window or trial
        self._streak = 0  # successes in a row; it stays once it has reached MIN_TRIAL_RUNS, until a trial uses it up
        self._finished = 0  # since the last cut or probe
        self._probe_at: float | None = None
        self._progress = (0, math.inf)  # the last value of ``_finished`` that ``on_backlog`` has seen, and since when

    def on_finished(self, epoch: int, running: int, *, failed: bool) -> None:
        """Count a run. ``running`` includes it."""
        self._finished += 1
        if epoch != self.epoch:
            return
        self._runs += 1
        self._failures += failed
        if self._streak < MIN_TRIAL_RUNS:
            self._streak = 0 if failed else self._streak + 1
        if self._trial is not None:
            self._judge(self._trial)
        elif failed and running > self._floor and self._failures >= self._tolerated():
            self._trial = Trial(self.limit, self._ceiling, self._failures / self._runs)
            self._cut(min(running, self.limit), 2)
        else:
            if not failed and self.limit < self._ceiling and 2 * running > self.limit:
                self.limit += 1
            if self._runs >= WINDOW:
                self._usual += (self._failures / self._runs - self._usual) / 2
                self._runs = self._failures = 0

    def on_backlog(self, now: float) -> None:
        """Grow, if that is allowed. Call a few times a second while tasks wait for this limit."""
        finished = self._finished - self._progress[0]  # since the last call; each success has added one already
        if finished or self._progress[1] > now:
            self._progress = self._finished, now
        if self._probe_at is None:
            self._probe_at = now + FIRST_PROBE_DELAY
        is_stuck = now - self._progress[1] >= FIRST_PROBE_DELAY  # they may be waiting for those that are held
        is_proven = self._trial is None and self._finished >= self.limit
        if self._trial is None and self.limit < self._ceiling:
            self.limit = min(self._ceiling, max(self.limit, 2 * (self.limit - max(0, finished))))
        elif self.limit < self._maximum and now >= self._probe_at and (is_proven or is_stuck):
            self.limit = min(self._maximum, math.ceil(self.limit * PROBE_FACTOR))
            self._ceiling = max(self._ceiling, self.limit)
            self._probe_at, self._finished = now + PROBE_INTERVAL, 0
            self._report("trying whether more at once work now", falling=False)
        if self.limit == self._maximum:
            self.reason = "the most for one name, which leaves slots for the others"

    def _tolerated(self) -> float:
        expected = self._usual * self._runs
        return MIN_FAILURES + expected + 3 * math.sqrt(expected * (1 - self._usual))

    def _cut(self, running: int, divisor: int) -> None:
        reason = f"{self._failures} of {self._runs} runs failed, retried or timed out with {running} at once"
        self.limit = max(self._floor, running // divisor)
        self._ceiling = max(self._floor, int(running * HEADROOM))
        self._probe_at, self._finished = None, 0
        self._next_epoch()
        self._report(reason, falling=True)

    def _judge(self, trial: Trial) -> None:
        share = self._failures / self._runs
        is_over = self._runs >= max(MIN_TRIAL_RUNS, TRIAL_FAILURES / trial.share)
        if not is_over and self._failures < max(TRIAL_FAILURES, MIN_TRIAL_RUNS * trial.share) * 2 / 3:
            return
        has_helped = is_over and share <= (trial.share + self._usual) / 2
        # The limit may still be too high for a difference to show: if most runs fail, or if they once all succeeded.
        if not has_helped and self.limit > self._floor and (share > 2 / 3 or self._streak >= MIN_TRIAL_RUNS):
            self._streak = 0
            self._cut(self.limit, 4)
            return
        if not has_helped:
            self.limit, self._ceiling, self._usual = trial.limit, trial.ceiling, share
            self._report("its tasks fail as often with fewer at once, so load is not the cause", falling=False)
        self._trial = None
        self._next_epoch()

    def _next_epoch(self) -> None:
        self.epoch += 1
        self._runs = self._failures = 0

    def _report(self, reason: str, *, falling: bool) -> None:
        self.reason = reason
        if falling != self._is_falling:
            self._is_falling = falling
            self._log(f"{'lowered' if falling else 'raised'} to {self.limit} at once: {reason}")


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

    def add(self, began: float, now: float, busy_time: Callable[[], float]) -> None:
        """Count one use of the database: a query, a transaction, or the rest of a task that has run raw SQL."""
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
        if before is not None and mean > SLOWER * self.seconds:
            self.limit, self._retry_at = before, now + min(MAX_RETRY_DELAY, RETRY_PERIODS * (now - since))
        elif mean > MUCH_SLOWER * self.seconds and self.limit > MIN_IN_DATABASE:
            self.limit = MIN_IN_DATABASE
        else:
            self.seconds = mean if before is None else min(mean, self.seconds)
            if self.was_reached and now >= self._retry_at and busy_time() - busy < SATURATED * (now - since):
                self._before, self.limit = self.limit, 2 * self.limit
        self._period, self._count, self._total, self.was_reached = (now, busy_time()), 0, 0.0, False
