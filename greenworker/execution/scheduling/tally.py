"""Counts how the runs of a task name have gone since the worker's start, for ``control/diagnosis/losses``."""

from __future__ import annotations

import math
from collections import Counter
from typing import Any

from greenworker.execution.calls.counts import Observed
from greenworker.execution.scheduling.symptoms import REFUSAL, Symptom, swallowed_symptom

MAX_KINDS = 100  # of errors, for each task name


class Bursts:
    """Counts the bursts of bad runs. An outage fails all runs for a while, but is only one piece of evidence.

    A burst is over when a run that has started during it succeeds. The runs that were running then may still fail.
    """

    def __init__(self) -> None:
        self.total = 0
        self.began_at = math.inf  # when the first run of the present burst ended, if there is one
        self._ended_at = -math.inf

    def add_bad_run(self, started_at: float, now: float) -> None:
        if self.began_at == math.inf and started_at > self._ended_at:
            self.began_at = now
            self.total += 1

    def add_good_run(self, started_at: float, now: float) -> None:
        if started_at > self.began_at:
            self.began_at = math.inf
            self._ended_at = now


class RunTally:
    """A *bad* run has failed, has been retried because of an error, or has caught one.

    One broken customer says nothing about the task, so such runs are counted apart.
    """

    def __init__(self) -> None:
        self.bursts = Bursts()
        self._bad = 0
        self._caught = 0
        self._for_customer = 0
        self._errors: Counter[str] = Counter()
        self._sign = ""  # of sharing
        self._receiver_errors: Counter[str] = Counter()

    def add_bad(self, symptom: Symptom, *, is_customers: bool = False) -> bool:
        """Count a run, and return whether it is a bad one."""
        if is_customers and not symptom.is_sign:
            self._for_customer += 1
            return False
        self._bad += 1
        if symptom.kind in self._errors or len(self._errors) < MAX_KINDS:
            self._errors[symptom.kind] += 1
        if symptom.is_sign:
            self._sign = symptom.kind
        return True

    def add_if_caught(self, observed: Observed) -> bool:
        """Like ``add_bad`` for a successful run, unless it has only repeated a refused call until that was accepted."""
        is_refused = observed.has_server_error or any(observed.last_refused.values())
        symptom = REFUSAL if is_refused else swallowed_symptom(observed)
        if symptom is None:
            return False
        self._caught += 1
        return self.add_bad(symptom, is_customers=observed.has_customer_error)

    def add_receiver_error(self, text: str) -> None:
        """Count the error of a signal's receiver. It says nothing about the task, and so makes no run bad."""
        if text in self._receiver_errors or len(self._receiver_errors) < MAX_KINDS:
            self._receiver_errors[text] += 1

    def describe(self, ended: int) -> dict[str, Any]:
        """Return the fields of ``facts.Tally``, given the number of all runs that have ``ended``."""
        return {
            "ended": ended,
            "bad_runs": self._bad,
            "caught": self._caught,
            "for_customer": self._for_customer,
            "errors": dict(self._errors),
            "sign": self._sign,
            "receiver_errors": dict(self._receiver_errors),
        }
