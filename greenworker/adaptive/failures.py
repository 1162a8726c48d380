"""The cap that a task name's failures put on its concurrency, where no service has said that it is overloaded.

Many tasks fail now and then whatever the load, like a crawler at dead links. So more failures than usual halve the
concurrency only on trial: if they do not become rarer, the cap is lifted, and their share counts as usual.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

WINDOW = 30  # runs after which counting starts again
WINDOW_WEIGHT = 0.2  # of one window, in the usual share
MAX_UNTESTED = 0.05  # the share of failures that can become usual without a trial
MAX_USUAL = 0.9  # any more is an outage
MIN_FAILURES = 3  # more than usual, for a cut
TRIAL_FAILURES = 6  # a trial ends when that many failures have come, or would have come before
MIN_TRIAL_RUNS = 30
HELPED = 0.25  # the share of the unusual failures that is left in a trial, like the next
HELPED_A_LITTLE = 0.7
MAJORITY = 0.65  # of the runs
UNLIKELY = 0.001  # the probability of a streak of failures that is taken for an outage
HEADROOM = 0.8  # of the concurrency at which tasks failed; the cap returns to that
PROBE_FACTOR = 1.25
FIRST_PROBE_DELAY = 30.0  # seconds after a cut
PROBE_INTERVAL = 5.0  # seconds after a probe that did no harm
MAX_PROBE_DELAY = 600.0  # each probe that leads to a cut doubles the delay


@dataclass(slots=True)
class Trial:
    """A cut that has yet to prove itself, and how the runs from before it have ended."""

    began_at: float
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


class FailureCap:
    """``cap`` is infinite unless load causes failures. ``reason`` explains it, and ``cause`` does so in a word."""

    def __init__(self, floor: int, log: Callable[[str], object]) -> None:
        """``log`` is called with the new state whenever the cap changes direction."""
        self.cap: float = math.inf
        self.cause = ""
        self.reason = ""
        self._floor = floor
        self._log = log
        self._ceiling: float = math.inf  # the cap after a trial that has helped
        self._trial: Trial | None = None
        self._changed_at = -math.inf  # runs that started before this did so under another cap
        self._usual = 0.0  # the share of runs that fail whatever the load
        self._knows_usual = False  # it was measured at the floor
        self._max_usual = MAX_UNTESTED
        self._doubt_above = math.inf
        self._runs = self._failures = 0  # in this window or trial
        self._streak = 0  # failures in a row
        self._finished = 0  # since the last cut or probe
        self._probe_at = math.inf
        self._probe_delay = FIRST_PROBE_DELAY

    @property
    def is_outage(self) -> bool:
        """Whether too many runs have failed in a row for that to be chance."""
        return self._streak >= MIN_FAILURES and self._usual**self._streak < UNLIKELY

    def on_finished(self, started_at: float, now: float, running: int, *, failed: bool) -> None:
        """Count a run. ``running`` includes it."""
        self._finished += 1
        self._streak = self._streak + 1 if failed else 0
        trial = self._trial
        if started_at < self._changed_at:
            if trial is not None and started_at < trial.began_at:
                trial.late_runs += 1
                trial.late_failures += failed
            return
        self._runs += 1
        self._failures += failed
        if trial is not None:
            self._judge(trial, now)
        elif failed and running > self._floor and self._failures >= self._tolerated():
            self._trial = Trial(now, self._runs, self._failures)
            self._cut(min(running, self.cap), 2, now)
        elif self._runs >= WINDOW:
            self._end_window()

    def on_backlog(self, now: float) -> None:
        """Probe above the cap, if that is due. Call while tasks wait for it."""
        if self._trial is None and self._finished >= self.cap and now >= self._probe_at:
            self.cap = math.ceil(self.cap * PROBE_FACTOR)
            self._probe_at = now + PROBE_INTERVAL
            self._finished = 0
            self._report("probe", "trying whether more at once work now")

    def _end_window(self) -> None:
        usual = self._usual + WINDOW_WEIGHT * (self._failures / self._runs - self._usual)
        self._usual = min(usual, self._max_usual)
        self._runs = self._failures = 0
        if self._usual > self._doubt_above:  # the last trial had few failures only by chance
            self._lift()

    def _tolerated(self) -> float:
        expected = self._usual * self._runs
        return MIN_FAILURES + expected + 3 * math.sqrt(expected * (1 - self._usual))

    def _cut(self, running: float, divisor: int, now: float) -> None:
        reason = f"{self._failures} of {self._runs} runs failed, retried or timed out with {running} at once"
        self.cap = max(self._floor, running // divisor)
        self._ceiling = max(self._floor + 1, int(running * HEADROOM))  # failures at the floor start no trial
        if self.cause == "probe":
            self._probe_delay = min(2 * self._probe_delay, MAX_PROBE_DELAY)
        self._probe_at = now + self._probe_delay
        self._finished = 0
        self._restart_count(now)
        self._report("failures", reason)

    def _judge(self, trial: Trial, now: float) -> None:
        """End the trial once it has had enough failures, or enough runs without them. Or else cut further."""
        if self._failures < TRIAL_FAILURES and self._runs < max(MIN_TRIAL_RUNS, TRIAL_FAILURES / trial.share):
            return
        share = self._failures / self._runs
        left = (share - self._usual) / max(trial.share - self._usual, 1e-9)  # of the unusual failures
        if trial.is_at_floor:
            self._accept_as_usual(share)
            self._knows_usual = True
        elif left <= HELPED and self._usual > MAX_UNTESTED and not self._knows_usual:
            # Load matters after all, so it may also cause what has counted as usual. See what fails without it.
            trial.is_at_floor = True
            self.cap = self._floor
            self._restart_count(now)
            return
        elif left <= HELPED:
            self._doubt_above = self._usual + HELPED * (trial.share - self._usual)
        elif self.cap > self._floor and (share > MAJORITY or left < HELPED_A_LITTLE):
            self._cut(self.cap, 4, now)  # it may still be too high
            return
        else:
            self._accept_as_usual(share)
            self._lift()
        self.cap = self._ceiling
        self._trial = None
        self._restart_count(now)

    def _accept_as_usual(self, share: float) -> None:
        if share <= MAX_USUAL:
            self._usual = share
            self._max_usual = max(MAX_UNTESTED, share)

    def _lift(self) -> None:
        self.cap = self._ceiling = self._doubt_above = math.inf
        self._probe_delay = FIRST_PROBE_DELAY
        self._report("unrelated_failures", "its tasks fail as often with fewer at once, so it grows as they succeed")

    def _restart_count(self, now: float) -> None:
        self._changed_at = now
        self._runs = self._failures = 0

    def _report(self, cause: str, reason: str) -> None:
        if cause == "failures" and self.cause != "failures":
            self._log(f"lowered to {self.cap} at once: {reason}")
        elif cause != "failures" and self.cause == "failures":
            self._log(f"may rise again: {reason}")
        self.cause = cause
        self.reason = reason
