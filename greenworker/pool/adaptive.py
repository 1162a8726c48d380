"""The two limits that each task name adapts as it runs: on its running tasks, and on those in the database.

Both change by experiment, and keep a change only if it has helped. Neither reads a clock or touches the pool.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

WINDOW, WINDOW_WEIGHT = 30, 0.2  # runs after which counting starts again, and their weight in the usual share
MAX_UNTESTED = 0.05  # the share of failures that can become usual without a trial
MIN_FAILURES = 3  # more than usual, for a cut
MIN_TRIAL_RUNS, TRIAL_FAILURES = 30, 6  # a trial ends when that many failures have come, or would have come before
HELPED, HELPED_A_LITTLE = 0.25, 0.7  # the share of the unusual failures that is left in a trial
MOST = 0.65  # of the runs
HEADROOM = 0.8  # of the concurrency at which tasks failed; the limit returns to that
PROBE_FACTOR = 1.25
FIRST_PROBE_DELAY, PROBE_INTERVAL = 30.0, 5.0  # seconds after a cut, and after a probe that did no harm
MAX_PROBE_DELAY = 600.0  # each probe that leads to a cut doubles the first

MIN_IN_DATABASE = 2  # one task computes while the other waits
MIN_SAMPLES, MIN_PERIOD = 4, 0.1  # for a mean time in the database; the second in seconds
SATURATED = 0.85  # the event loop's busy share above which more tasks in the database cannot help
SLOWER, MUCH_SLOWER = 1.5, 4.0  # times the earlier mean. Doubling the tasks at a bottleneck doubles their time
RETRY_PERIODS, MAX_RETRY_DELAY = 20, 30.0  # until a failed doubling is tried again; the second in seconds


@dataclass(slots=True)
class Trial:
    """A cut that has yet to prove itself, and how the runs from before it have ended."""

    epoch: int
    limit: int
    runs: int
    failures: int
    late_runs: int = 0  # those that were still running at the cut, and so saw the highest load
    late_failures: int = 0
    is_at_floor: bool = False  # the cut has helped, and this is its last step

    @property
    def share(self) -> float:
        """The share of failures before the cut. The one that caused it is no random sample, and is left out."""
        overall = (self.failures + self.late_failures - 1) / (self.runs + self.late_runs)
        return max(overall, self.late_failures / max(self.late_runs, TRIAL_FAILURES))


class AutoLimit:
    """How many tasks of one name may run at once with ``concurrency = auto``.

    It grows while they succeed or wait. More failures than usual halve it, on trial: if they do not become rarer, load
    was not the cause, and the name gets its limit back. ``epoch`` changes with each such step, so that runs that
    started under another limit do not count. ``reason`` explains the limit, and ``cause`` does so in a word.
    """

    def __init__(self, floor: int, maximum: int, log: Callable[[str], object]) -> None:
        """``log`` is called with the new state whenever the limit changes direction."""
        self.limit = self._floor = min(floor, maximum)
        self.cause, self.reason = "backlog", "it starts at one per core, and grows with the backlog"
        self.epoch = 0
        self._last_limit = self.limit  # at the last call of ``on_backlog``
        self._ceiling = self._maximum = maximum
        self._log = log
        self._is_falling = False
        self._trial: Trial | None = None
        self._usual = 0.0  # the share of runs that fail whatever the load
        self._knows_usual = False  # it was measured at the floor
        self._max_usual, self._doubt_above = MAX_UNTESTED, math.inf
        self._runs = self._failures = 0  # in this window or trial
        self._finished = 0  # since the last cut or probe
        self._probe_at: float | None = None
        self._probe_delay, self._is_probing = FIRST_PROBE_DELAY, False
        self._progress = (0, math.inf)  # the last value of ``_finished`` that ``on_backlog`` has seen, and since when

    def on_finished(self, epoch: int, running: int, *, failed: bool) -> None:
        """Count a run. ``running`` includes it."""
        self._finished += 1
        if epoch != self.epoch:
            if self._trial is not None and epoch == self._trial.epoch:
                self._trial.late_runs += 1
                self._trial.late_failures += failed
            return
        self._runs += 1
        self._failures += failed
        if self._trial is not None:
            self._judge(self._trial)
        elif failed and running > self._floor and self._failures >= self._tolerated():
            self._trial = Trial(self.epoch, self.limit, self._runs, self._failures)
            self._cut(min(running, self.limit), 2)
        else:
            if not failed and self.limit < self._ceiling and 2 * running > self.limit:
                self.limit += 1
            if self._runs >= WINDOW:
                self._end_window()

    def on_backlog(self, now: float) -> None:
        """Grow, if that is allowed. Call a few times a second while tasks wait for this limit."""
        if self._finished != self._progress[0] or self._progress[1] > now:
            self._progress = self._finished, now
        if self._probe_at is None:
            self._probe_at = now + self._probe_delay
        is_stuck = now - self._progress[1] >= FIRST_PROBE_DELAY  # they may be waiting for those that are held
        is_proven = self._trial is None and self._finished >= self.limit
        if self._trial is None and self.limit < self._ceiling:
            self.limit = min(self._ceiling, max(self.limit, 2 * self._last_limit))
        elif self.limit < self._maximum and (is_stuck or (is_proven and now >= self._probe_at)):
            self.limit = min(self._maximum, math.ceil(self.limit * PROBE_FACTOR))
            self._ceiling = max(self._ceiling, self.limit)
            self._probe_at, self._finished, self._is_probing = now + PROBE_INTERVAL, 0, True
            self._progress = 0, now - FIRST_PROBE_DELAY + PROBE_INTERVAL if is_stuck else now
            self._report("probe", "trying whether more at once work now")
        self._last_limit = self.limit
        if self.limit == self._maximum:
            self.cause, self.reason = "maximum", "the most for one name, which leaves slots for the others"

    def on_programs(self, running: int, computing: float) -> bool:
        """Note that ``computing`` of the tasks wait for CPU-bound subprocesses. Return whether those fill the cores."""
        if computing < self._floor:
            return False
        self.limit = self._last_limit = max(self._floor, min(self.limit, running - int(computing - self._floor)))
        self.cause, self.reason = "subprocesses", "the programs that its tasks have started keep all cores busy"
        return True

    def _end_window(self) -> None:
        usual = self._usual + WINDOW_WEIGHT * (self._failures / self._runs - self._usual)
        self._usual, self._runs, self._failures = min(usual, self._max_usual), 0, 0
        if self._usual > self._doubt_above:  # the last trial had few failures only by chance
            self._lift(self.limit)

    def _lift(self, limit: int) -> None:
        self.limit, self._ceiling, self._doubt_above = limit, self._maximum, math.inf
        self._probe_delay = FIRST_PROBE_DELAY
        self._report("unrelated_failures", "its tasks fail as often with fewer at once, so load is not the cause")

    def _tolerated(self) -> float:
        expected = self._usual * self._runs
        return MIN_FAILURES + expected + 3 * math.sqrt(expected * (1 - self._usual))

    def _cut(self, running: int, divisor: int) -> None:
        reason = f"{self._failures} of {self._runs} runs failed, retried or timed out with {running} at once"
        self.limit = max(self._floor, running // divisor)
        self._ceiling = max(self._floor + 1, int(running * HEADROOM))  # failures at the floor start no trial
        if self._is_probing:
            self._probe_delay, self._is_probing = min(2 * self._probe_delay, MAX_PROBE_DELAY), False
        self._probe_at, self._finished, self._last_limit = None, 0, self.limit
        self._next_epoch()
        self._report("failures", reason)

    def _judge(self, trial: Trial) -> None:
        """End the trial once it has had enough failures, or enough runs without them. Or else cut further."""
        if self._failures < TRIAL_FAILURES and self._runs < max(MIN_TRIAL_RUNS, TRIAL_FAILURES / trial.share):
            return
        share = self._failures / self._runs
        left = (share - self._usual) / max(trial.share - self._usual, 1e-9)  # of the unusual failures
        if trial.is_at_floor:
            self._usual, self._max_usual, self._knows_usual = share, max(MAX_UNTESTED, share), True
        elif left <= HELPED and self._usual > MAX_UNTESTED and not self._knows_usual:
            # Load matters after all, so it may also cause what has counted as usual. See what fails without it.
            trial.is_at_floor, self.limit = True, self._floor
            self._next_epoch()
            return
        elif left > HELPED:
            # The limit may still be too high, if the cut has helped a little, or if most runs fail.
            if self.limit > self._floor and (share > MOST or left < HELPED_A_LITTLE):
                self._cut(self.limit, 4)
                return
            self._usual, self._max_usual = share, max(MAX_UNTESTED, share)
            self._lift(trial.limit)
        else:
            self._doubt_above = self._usual + HELPED * (trial.share - self._usual)
        self._trial, self._last_limit = None, self.limit
        self._next_epoch()

    def _next_epoch(self) -> None:
        self.epoch += 1
        self._runs = self._failures = 0

    def _report(self, cause: str, reason: str) -> None:
        self.cause, self.reason, falling = cause, reason, cause == "failures"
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
