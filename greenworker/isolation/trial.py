"""The rule that finds out whether a task name fails only in the worker. It does no I/O, and times are monotonic.

After repeated failures, the name's next tasks run in children, with a small batch of green ones now and then.

Rules:

* Green runs count only between runs in children, so that an outage that begins or ends is seen on both sides.
* A batch starts only once all earlier green runs have ended, so that failures from their load do not count.
* A kind of failure that children have too says nothing about the worker, and is ignored for hours.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from typing import NamedTuple

from greenworker.base.units import HOUR, MINUTE

SUSPICIOUS_FAILURES = 3  # among WINDOW runs start a trial
WINDOW = 50
BATCH = 3  # green runs that overlap. A batch without a failure doubles that, since a global pool serves several
CHILD_RUNS_PER_BATCH = 4
ENOUGH_FAILURES = BATCH + 1  # in at least two batches, so one bad moment is not enough. No batch starts after that
SHARED_FAILURES = 2  # of one kind in children, which show that they have it too
RUNS_PER_FAILURE = 15  # green runs that fail less often end the trial
MIN_GREEN_RUNS = 45  # four batches
MAX_CHILD_RUNS = 200
UNLIKELY = 0.001  # the probability that chance alone has put the failures in the worker
MAX_KINDS = 100
IGNORE_TIMEOUT = 6 * HOUR
FIRST_TRIAL_DELAY = MINUTE  # after a trial that has moved nothing; it doubles each time
MAX_TRIAL_DELAY = HOUR
HANG_FACTOR = 10  # times the longest success
MIN_HANG = 20.0  # seconds
FIRST_HANG = 5 * MINUTE  # for a name that has never succeeded


class Symptom(NamedTuple):
    """How a run has gone wrong. ``kind`` is usually the name of an exception's class, and ``text`` is for the log."""

    kind: str
    text: str


HANG = Symptom("hang", "a run that does not end")
REFUSAL = Symptom("refusal", "a refusal by a service")


class ChildTrial:
    """The runs of one trial by their kind of failure, which is "" for a success."""

    def __init__(self, suspected: set[str], ignored: set[str]) -> None:
        self.green: Counter[str] = Counter()
        self.children: Counter[str] = Counter()
        self.green_to_start = 0
        self.lacks_children = False  # other names keep them busy, perhaps while they wait for this one
        self._suspected = suspected
        self._ignored = {"", REFUSAL.kind, *ignored}
        self._texts: dict[str, str] = {}
        self._batch = 0  # the size of the last
        self._earlier_failures = 0  # in the batches before that
        self._child_runs = 0  # since the last green run

    def add_green_run(self, symptom: Symptom | None) -> None:
        if not self._batch:
            return
        self._child_runs = 0
        if symptom is None:
            self.green[""] += 1
        else:
            self.green[symptom.kind] += 1
            self._texts[symptom.kind] = symptom.text
        if self._unexplained(self.green).total() >= self._earlier_failures + BATCH:
            self.green_to_start = 0

    def add_child_run(self, symptom: Symptom | None, green_running: int) -> bool | None:
        """Count a run. Return whether the name must move, or None if the trial goes on."""
        self.children[symptom.kind if symptom else ""] += 1
        self._child_runs += 1
        if self._suspected and self._suspected <= self.shared_kinds():
            return False
        if self._child_runs < CHILD_RUNS_PER_BATCH:
            return None
        failures = self._unexplained(self.green).total()
        has_enough = failures >= ENOUGH_FAILURES and 0 < self._earlier_failures < failures
        if has_enough and self._children_do_better():
            return True
        if green_running or self.green_to_start > 0:
            return None
        is_rare = self.green.total() >= max(MIN_GREEN_RUNS, RUNS_PER_FAILURE * (failures + 1))
        if is_rare or (has_enough and self.children.total() >= MAX_CHILD_RUNS):
            return False
        if not has_enough:
            if failures == self._earlier_failures:
                self._batch = max(BATCH, 2 * self._batch)
            self._earlier_failures = failures
            self.green_to_start = self._batch
        return None

    def shared_kinds(self) -> set[str]:
        """Return the kinds of failure that children have too."""
        return {kind for kind, count in self.children.items() if kind and count >= SHARED_FAILURES}

    def describe(self) -> str:
        """Return the counts, and the commonest failure that only the worker has had."""
        counts = (
            f"{_failures(self.green)} of {self.green.total()} runs failed in the worker, "
            f"and {_failures(self.children)} of {self.children.total()} in children"
        )
        commonest = self._unexplained(self.green).most_common(1)
        return "; ".join([counts, *(self._texts[kind] for kind, _ in commonest)])

    def _unexplained(self, runs: Counter[str]) -> Counter[str]:
        explained = self._ignored | self.shared_kinds()
        return Counter({kind: count for kind, count in runs.items() if kind not in explained})

    def _children_do_better(self) -> bool:
        """Apply Fisher's exact test, unless the children merely fail in another way."""
        green_runs = self.green.total()
        child_runs = self.children.total()
        green_failures = self._unexplained(self.green).total()
        new_child_failures = sum(count for kind, count in self.children.items() if kind and kind not in self.green)
        if new_child_failures / child_runs > green_failures / green_runs / 2:
            return False
        failures = green_failures + self._unexplained(self.children).total()
        as_uneven = sum(
            math.comb(green_runs, count) * math.comb(child_runs, failures - count)
            for count in range(green_failures, failures + 1)
        )
        return as_uneven / math.comb(green_runs + child_runs, failures) < UNLIKELY


def _failures(runs: Counter[str]) -> int:
    return runs.total() - runs[""]


class FailureHistory:
    """Decides when a name needs a trial."""

    def __init__(self) -> None:
        self.longest_success = 0.0  # seconds
        self._recent: deque[tuple[int, str]] = deque(maxlen=SUSPICIOUS_FAILURES)  # the run's number, and the kind
        self._ignored_until: dict[str, float] = {}  # by kind
        self._next_trial_at = -math.inf
        self._trial_delay = FIRST_TRIAL_DELAY

    @property
    def hang_timeout(self) -> float:
        """The seconds after which a run counts as hanging."""
        return max(MIN_HANG, HANG_FACTOR * self.longest_success) if self.longest_success else FIRST_HANG

    def add_failure(self, symptom: Symptom, number: int, now: float) -> ChildTrial | None:
        """Count the failure of the run with this ``number``, and return a new trial if one is due."""
        if symptom is REFUSAL or now < self._ignored_until.get(symptom.kind, -math.inf):
            return None
        self._recent.append((number, symptom.kind))
        kinds = [kind for earlier, kind in self._recent if number - earlier < WINDOW]
        if len(kinds) < SUSPICIOUS_FAILURES or now < self._next_trial_at:
            return None
        self._recent.clear()
        ignored = {kind for kind, until in self._ignored_until.items() if now < until}
        return ChildTrial(set(kinds), ignored)

    def postpone(self, trial: ChildTrial, now: float) -> None:
        """Put off the next trial, because this one has moved nothing."""
        if len(self._ignored_until) > MAX_KINDS:
            self._ignored_until.clear()
        self._ignored_until |= dict.fromkeys(trial.shared_kinds(), now + IGNORE_TIMEOUT)
        self._next_trial_at = now + self._trial_delay
        self._trial_delay = min(2 * self._trial_delay, MAX_TRIAL_DELAY)
