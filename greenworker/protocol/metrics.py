"""The layout of a task's metrics: one flat list of numbers, which workers send and the supervisor sums.

The list holds a histogram of run times, a histogram of wait times, their sums, and a counter for each of OUTCOMES.
Workers send deltas, so the totals never decrease, even when a worker dies or restarts. The histograms are
for Prometheus: the percentiles that greenworker shows come from the finer ones of ``costs``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from greenworker.base.records import record

# Inclusive upper bounds of the histogram buckets, in seconds. One extra bucket counts everything above the last bound.
BOUNDS = (
    *(0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5),
    *(1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1_000.0),
)
SIZE = len(BOUNDS) + 1
UNFINISHED = ("revoked", "put_back")  # not counted in the histograms
OUTCOMES = ("failed", "retried", "rejected", "ignored", *UNFINISHED)  # every other run succeeded

RUN, WAIT = 0, SIZE  # offsets of the histograms
RUN_SUM, WAIT_SUM = 2 * SIZE, 2 * SIZE + 1
OUTCOME = 2 * SIZE + 2  # offset of the outcome counters
LENGTH = OUTCOME + len(OUTCOMES)

MAX_SERIES = 200  # distinct task names, and distinct pairs of task and exception
OTHER = "other"  # the label for all names beyond that


@record
class TaskNumbers:
    """A read-only view of a task's list of metrics."""

    numbers: Sequence[float]

    @property
    def run(self) -> Sequence[float]:
        """The histogram of run times."""
        return self.numbers[RUN : RUN + SIZE]

    @property
    def wait(self) -> Sequence[float]:
        """The histogram of the times between receipt and start."""
        return self.numbers[WAIT : WAIT + SIZE]

    @property
    def outcomes(self) -> Mapping[str, int]:
        """The number of runs for each outcome, starting with ``succeeded``."""
        counts = self.numbers[OUTCOME:]
        succeeded = sum(self.run) - sum(counts[: -len(UNFINISHED)])
        return dict(zip(("succeeded", *OUTCOMES), map(int, (succeeded, *counts)), strict=True))


def sum_metrics(tasks: Iterable[Sequence[float]]) -> Sequence[float]:
    """Return the element-wise sum of several tasks' metrics."""
    return [sum(each) for each in zip([0] * LENGTH, *tasks, strict=True)]
