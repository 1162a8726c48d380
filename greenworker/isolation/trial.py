"""The rule that finds out whether a task name fails only in the worker. It does no I/O, and times are monotonic.

After repeated failures or one hang, a sample of the name's tasks runs in children, with a small batch of green ones now
and then. The other tasks stay green, unless most of those fail. The trial is then *strict*: they wait for children.

Rules:

* A move needs failures in a batch. The sample is not random: a customer's bad input may always miss the children.
* Batches lie between runs in children, so that an outage that begins or ends is seen on both sides.
* A batch starts only once the earlier green runs have ended, so that failures from their load do not count.
* A kind of failure that children have too says nothing about the worker, and is ignored for hours.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Hashable
from typing import NamedTuple

from greenworker.base.units import HOUR, MINUTE

SUSPICIOUS_FAILURES = 3  # among WINDOW runs start a trial
WINDOW = 50
BATCH = 3  # green runs that overlap. A batch without a failure doubles that, since a global pool serves several
CHILD_RUNS_PER_BATCH = 4
HEAD_START = 0.25  # seconds in which a trial's first green runs can fail, before a whole backlog follows them
SAMPLE_WAIT = 3.0  # seconds in which the sample can end a trial that has become strict, before more children start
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
    sign: str = ""  # the words in the error that point to sharing, if any


HANG = Symptom("hang", "a run that does not end")
POLLING = Symptom("Retry", "a retry without an error")  # starts no trial, but counts in one like any retry
REFUSAL = Symptom("refusal", "a refusal by a service")


class GreenTraffic:
    """The green runs that have started during a trial, outside its batches. They count as healthy until they fail."""

    def __init__(self) -> None:
        self.started = 0
        self.running: dict[Hashable, int] = {}  # the value is its number
        self.ended: Counter[str] = Counter()
        self.last_failed = 0  # the highest number. Later runs may not have had the time to fail

    def start(self, run: Hashable) -> None:
        self.started += 1
        self.running[run] = self.started

    def end(self, run: Hashable, symptom: Symptom | None) -> None:
        number = self.running.pop(run)
        self.ended[symptom.kind if symptom else ""] += 1
        if symptom is not None:
            self.last_failed = max(self.last_failed, number)


class ChildTrial:
    """The runs of one trial by their kind of failure, which is "" for a success."""

    def __init__(self, suspected: set[str], ignored: set[str], *, hangs: int = 0, is_strict: bool = False) -> None:
        self.is_strict = is_strict or hangs >= SUSPICIOUS_FAILURES
        self.green: Counter[str] = Counter()  # in batches
        self.children: Counter[str] = Counter()
        self.green_to_start = 0
        self.hold_until = 0.0  # see HEAD_START and SAMPLE_WAIT
        self.started_in_children = 0
        self.lacks_children = False  # other names keep them busy, perhaps while they wait for this one
        self._suspected = suspected
        self._ignored = {"", REFUSAL.kind, *ignored}
        self._texts: dict[str, str] = {}
        self._batch = 0  # the size of the last
        self._earlier_failures = 0  # in the batches before that
        self._child_runs = 0  # since the last green run
        self._in_batch: set[Hashable] = set()  # the runs that have yet to end
        self._traffic = GreenTraffic()
        self._hangs = hangs
        self._may_relax = not is_strict  # only once, since a global pool serves a small batch without a failure

    def start_green_run(self, run: Hashable, now: float) -> None:
        if self.green_to_start > 0:
            self.green_to_start -= 1
            self._in_batch.add(run)
        else:
            self._traffic.start(run)
            if self._traffic.started == BATCH:
                self.hold_until = now + HEAD_START

    def awaits_sample(self, now: float) -> bool:
        """Return whether the runs that are in children may be about to show that they fail too."""
        return now < self.hold_until and self.started_in_children >= SHARED_FAILURES and not self.children[""]

    def add_green_run(self, run: Hashable, symptom: Symptom | None) -> None:
        """Count the end of a run. Of one that started before the trial, only a hang counts."""
        if symptom is not None:
            self._texts[symptom.kind] = symptom.text
        if run in self._in_batch:
            self._in_batch.remove(run)
            self._add_batch_run(symptom)
        elif run in self._traffic.running:
            self._traffic.end(run, symptom)
            if symptom is not None and not self.is_strict:
                self._tighten_if_most_fail()
        if symptom is HANG:
            self._hangs += 1
            if self._hangs == SUSPICIOUS_FAILURES:  # they show late, and would have taken all slots by then
                self.is_strict = True

    def _add_batch_run(self, symptom: Symptom | None) -> None:
        self._child_runs = 0
        self.green[symptom.kind if symptom else ""] += 1
        new_failures = self._unexplained(self.green).total() - self._earlier_failures
        if new_failures >= BATCH:
            self.green_to_start = 0
        was_healthy = not (new_failures or self.green_to_start or self._in_batch)
        if was_healthy and self.is_strict and self._may_relax:
            self.is_strict = self._may_relax = False
            self._traffic = GreenTraffic()

    def _tighten_if_most_fail(self) -> None:
        failures = self._unexplained(self._traffic.ended)
        if failures.total() < SUSPICIOUS_FAILURES or 2 * failures.total() <= self._traffic.last_failed:
            return
        self.is_strict = True
        if not self._batch and failures.total() == BATCH:  # these serve as the first batch, which saves as many tasks
            self.green = self._traffic.ended
            self._traffic = GreenTraffic()
            self._batch = BATCH
            self._child_runs = 0

    def add_child_run(self, symptom: Symptom | None, green_running: int) -> bool | None:
        """Count a run. Return whether the name must move, or None if the trial goes on."""
        self.children[symptom.kind if symptom else ""] += 1
        self._child_runs += 1
        if self._suspected and self._suspected <= self.shared_kinds():
            return False
        if self._child_runs < CHILD_RUNS_PER_BATCH:
            return None
        if not self.is_strict and self._is_traffic_healthy():
            return False
        if not self.is_strict and self._sample_does_better():
            self.is_strict = True
            self._may_relax = False
        # With few tasks at once, the sample leaves too few green ones to clash. Only a batch can show that they do.
        is_sparse = green_running < BATCH and not (self.is_strict or self._in_batch)
        return self._judge_batches(is_quiet=is_sparse or not green_running)

    def _judge_batches(self, *, is_quiet: bool) -> bool | None:
        """Return the verdict, or else start the next batch if that is due."""
        failures = self._unexplained(self.green).total()
        has_enough = failures >= ENOUGH_FAILURES and 0 < self._earlier_failures < failures
        if has_enough and self._children_do_better():
            return True
        if not is_quiet or self.green_to_start > 0:
            return None
        is_rare = _is_rare(failures, self.green.total())
        if is_rare or (has_enough and self.children.total() >= MAX_CHILD_RUNS):
            return False
        if not has_enough:
            if failures == self._earlier_failures:
                self._batch = max(BATCH, 2 * self._batch)
            self._earlier_failures = failures
            self.green_to_start = self._batch
        return None

    def _is_traffic_healthy(self) -> bool:
        ended = self._traffic.ended
        return _is_rare(self._unexplained(ended).total(), ended.total()) or self.children.total() >= MAX_CHILD_RUNS

    def _sample_does_better(self) -> bool:
        failures = self._unexplained(self._traffic.ended).total()
        if failures < ENOUGH_FAILURES or self._unexplained(self.children).keys() & self._traffic.ended.keys():
            return False
        success_rate = 1 - failures / self._traffic.started
        return success_rate ** self.children[""] < UNLIKELY

    def shared_kinds(self) -> set[str]:
        """Return the kinds of failure that children have too."""
        return {kind for kind, count in self.children.items() if kind and count >= SHARED_FAILURES}

    def describe(self) -> str:
        """Return the counts, and the commonest failure that only the worker has had."""
        green = self.green + self._traffic.ended
        counts = (
            f"{_failures(green)} of {green.total()} runs failed in the worker, "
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


def _is_rare(failures: int, runs: int) -> bool:
    return runs >= max(MIN_GREEN_RUNS, RUNS_PER_FAILURE * (failures + 1))


def _failures(runs: Counter[str]) -> int:
    return runs.total() - runs[""]


class FailureHistory:
    """Decides when a name needs a trial, and whether a sign of sharing is believed."""

    def __init__(self) -> None:
        self.longest_success = 0.0  # seconds
        self._recent: deque[tuple[int, str]] = deque(maxlen=SUSPICIOUS_FAILURES)  # the run's number, and the kind
        self._ignored_until: dict[str, float] = {}  # by kind or sign
        self._child_sign_run = -math.inf  # the number of the last run that had a sign in a child
        self._next_trial_at = -math.inf
        self._trial_delay = FIRST_TRIAL_DELAY

    @property
    def hang_timeout(self) -> float:
        """The seconds after which a run counts as hanging."""
        return max(MIN_HANG, HANG_FACTOR * self.longest_success) if self.longest_success else FIRST_HANG

    def add_failure(self, symptom: Symptom, number: int, now: float) -> ChildTrial | None:
        """Count the failure of the run with this ``number``, and return a new trial if one is due."""
        if symptom in (REFUSAL, POLLING) or now < self._ignored_until.get(symptom.kind, -math.inf):
            return None
        self._recent.append((number, symptom.kind))
        kinds = [kind for earlier, kind in self._recent if number - earlier < WINDOW]
        stands_out = symptom is HANG and self.longest_success > 0
        is_suspicious = stands_out or len(kinds) >= SUSPICIOUS_FAILURES
        if not is_suspicious or now < self._next_trial_at:
            return None
        self._recent.clear()
        ignored = {kind for kind, until in self._ignored_until.items() if now < until}
        return ChildTrial(set(kinds), ignored, hangs=kinds.count(HANG.kind))

    def points_to_sharing(self, symptom: Symptom, now: float) -> bool:
        """Return whether one such failure in the worker is enough to move the name."""
        return bool(symptom.sign) and now >= self._ignored_until.get(symptom.sign, -math.inf)

    def add_sign_in_child(self, sign: str, number: int, now: float) -> bool:
        """Count a child's run with the sign that has moved the name. Return whether the name should move back."""
        has_repeated = number - self._child_sign_run < WINDOW
        self._child_sign_run = number
        if has_repeated:
            self._ignored_until[sign] = now + IGNORE_TIMEOUT
        return has_repeated

    def postpone(self, trial: ChildTrial, now: float) -> None:
        """Put off the next trial, because this one has moved nothing."""
        if len(self._ignored_until) > MAX_KINDS:
            self._ignored_until.clear()
        self._ignored_until |= dict.fromkeys(trial.shared_kinds(), now + IGNORE_TIMEOUT)
        self._next_trial_at = now + self._trial_delay
        self._trial_delay = min(2 * self._trial_delay, MAX_TRIAL_DELAY)
