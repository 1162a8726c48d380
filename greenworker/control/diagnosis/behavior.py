"""The one rule that says whether a task belongs in green threads or in child processes, as far as speed goes.

The doctor's table, its findings, its file and the log all ask here, wherever the task runs now. The two verdicts are
some way apart, because the same run measures a little differently in each place. A task between them stays where it is.
"""

from __future__ import annotations

from greenworker.execution.run_times import TypicalRun

WAITS = "mostly waits"
SHORT = "short"
MIXED = "computes and waits"
COMPUTES = "CPU-bound"
TOO_FEW_RUNS = "too few runs"
NOT_MEASURED = "not measured"

# The share of a run's time for which it is busy
MAX_WAITING_SHARE = 0.45
MIN_COMPUTING_SHARE = 0.6
# The seconds for which it is busy. While a green task is, all others stand still.
SHORT_RUN = 0.01  # handing a shorter run to a child costs a good part of that
MAX_WAITING_SECONDS = 0.75
MIN_COMPUTING_SECONDS = 1.0  # the default of [guardian] block_after


def behavior_of(run: TypicalRun | None) -> str:
    """Return one of the words above. Only WAITS and SHORT speak for green threads, and only COMPUTES against them."""
    if run is None:
        return NOT_MEASURED
    seconds = run.busy + run.waited
    is_mostly_waiting = run.busy < MAX_WAITING_SHARE * seconds and run.busy < MAX_WAITING_SECONDS
    if is_mostly_waiting and seconds >= SHORT_RUN:
        return WAITS
    if run.busy < SHORT_RUN:
        return SHORT
    if not run.is_warm:  # a warm-up could explain the rest
        return TOO_FEW_RUNS
    if run.busy >= MIN_COMPUTING_SHARE * seconds or run.busy >= MIN_COMPUTING_SECONDS:
        return COMPUTES
    return MIXED


def runs_per_core(run: TypicalRun | None) -> int | None:
    """Return how many runs at once would fill a core, or None unless they mostly wait."""
    if run is None or not run.busy or behavior_of(run) != WAITS:
        return None
    return round(1 + run.waited / run.busy)
