"""Compares how a task name fails in the worker with how it fails in children.

Rule: a kind of failure that children have too says little about the worker, and one that only they have speaks against
the move. So after an outage or a broken customer has sent a name to children, its first failure there brings it back.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import NamedTuple

from greenworker.base.units import MINUTE
from greenworker.isolation.placement.verdicts import Cause

WINDOW = 50  # runs
SUSPICIOUS_FAILURES = 3  # of one kind, among that many
CLEARLY_MORE = 0.5  # the share of runs by which the worker must do worse, if children have that kind of failure too
FIRST_RUNS = 10  # after a move, whose failures are blamed on it
MAX_KINDS = 100
HANG_FACTOR = 10  # times the longest success
MIN_HANG = 20.0  # seconds
FIRST_HANG = 5 * MINUTE  # for a name that has never succeeded


class Symptom(NamedTuple):
    """How a run has gone wrong. ``kind`` is usually the name of an exception's class."""

    kind: str
    is_sign: bool = False  # of sharing. The kind is then the words in the error that point to it
    is_contained: bool = False  # a crash, time limit or hang, which would do more harm in the worker


HANG = Symptom("a run that does not end", is_contained=True)
REFUSAL = Symptom("a refusal by a service")  # the concurrency limits deal with it
BAD_HOST = Symptom("a remote host's failure")


class Failures:
    """The recent failures of one name. Its methods return the cause and the detail of a verdict, if one is due."""

    def __init__(self) -> None:
        self.longest_success = 0.0  # seconds
        self._green: deque[tuple[int, Symptom]] = deque(maxlen=WINDOW)  # with the run's number
        self._green_count = 0  # since it last went green
        self._in_children: deque[Symptom | None] = deque(maxlen=WINDOW)  # since the last move
        self._child_rates: dict[Symptom, float] = {}  # the last known share of runs
        self._suspect: Symptom | None = None
        self._has_moved = False  # from the worker to children
        self._was_promoted = False  # by this worker, which has therefore just seen the name work in children

    @property
    def hang_timeout(self) -> float:
        """The seconds after which a run counts as hanging."""
        return max(MIN_HANG, HANG_FACTOR * self.longest_success) if self.longest_success else FIRST_HANG

    def on_move(self, *, is_green: bool) -> None:
        self._has_moved = not is_green
        if is_green:
            self._was_promoted = True
            self._green.clear()
            self._green_count = 0
            self._suspect = None
        else:
            self._in_children.clear()

    def add_green_failure(self, symptom: Symptom, number: int) -> tuple[Cause, str] | None:
        """``number`` counts the name's green runs since it last went green, from 1."""
        if symptom is REFUSAL:
            return None
        self._green.append((number, symptom))
        self._green_count += 1
        if not self._is_worse_in_worker(symptom):
            return None
        if symptom.is_sign:
            self._suspect = symptom
            return Cause.SHARING_ERROR, symptom.kind
        if not self._has_moved:  # otherwise this run was still under way at the move
            self._suspect = symptom
        return Cause.FAILS, symptom.kind

    def add_child_run(self, symptom: Symptom | None) -> tuple[Cause, str] | None:
        self._in_children.append(None if symptom is REFUSAL else symptom)
        if not any(self._in_children):
            return None
        runs = list(self._in_children)
        counts = Counter(filter(None, runs))
        if len(self._child_rates) > MAX_KINDS:
            self._child_rates.clear()
        self._child_rates |= {each: count / len(runs) for each, count in counts.items()}
        if symptom is None or not self._has_moved:
            return None
        if symptom == self._suspect and not self._is_worse_in_worker(symptom):
            return Cause.NO_BETTER, f"it fails there too: {symptom.kind}"
        if self._is_due_to_move(symptom, counts[symptom]):
            return Cause.FAILS_IN_CHILDREN, symptom.kind
        return None

    def fails_only_green(self, green_runs: int) -> tuple[Cause, str] | None:
        """Bar a name whose ``green_runs`` since its promotion have all failed, once its children have succeeded.

        A name that was green from the start gets one promotion first: the head of a queue may hold a few bad inputs.
        """
        if self._suspect is None or not self._was_promoted:
            return None
        if self._suspect is BAD_HOST:  # the queue may have held many calls to one host
            return None
        has_only_failed = self._green_count >= green_runs
        runs = list(self._in_children)
        works_in_children = runs.count(None) >= SUSPICIOUS_FAILURES and self._suspect not in runs
        if has_only_failed and works_in_children:
            return Cause.NEEDS_PROCESS, f"all its runs there have failed: {self._suspect.kind}"
        return None

    def _is_due_to_move(self, symptom: Symptom, count: int) -> bool:
        """Return whether most of the first runs in children have failed in a way that no green run has."""
        runs = len(self._in_children)
        if runs > FIRST_RUNS or symptom.is_contained or symptom is BAD_HOST:
            return False
        if self._count_green(symptom):
            return False
        return count >= max(SUSPICIOUS_FAILURES, runs // 2 + 1)

    def _is_worse_in_worker(self, symptom: Symptom) -> bool:
        count = self._count_green(symptom)
        if symptom is BAD_HOST:
            # Unless the worker reaches no host at all, as when eventlet's own resolver does not know their names.
            has_only_failed = count >= FIRST_RUNS and self._green_count >= self._green[-1][0]
            return self._was_promoted and has_only_failed and self._child_rates.get(symptom, 0.0) < CLEARLY_MORE
        if symptom in self._child_rates:
            return count / WINDOW > self._child_rates[symptom] + CLEARLY_MORE
        return symptom.is_sign or count >= SUSPICIOUS_FAILURES

    def _count_green(self, symptom: Symptom) -> int:
        failures = list(self._green)
        recent = [each for number, each in failures if failures[-1][0] - number < WINDOW]
        return recent.count(symptom)
