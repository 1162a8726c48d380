"""How a worker's measurements of a task stand in one list of numbers, which its supervisor adds up.

The list has a histogram of run times, one of wait times, their sums, and a number for each outcome of OUTCOMES. A
worker sends what was added since the last time, so the sums never go back, whatever becomes of workers.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate

from greenworker.base.records import record

# Seconds. An entry of a histogram counts what took no longer than its bound, and longer than the one before; there is
# one more for all that took longer.
BOUNDS = (
    *(0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5),
    *(1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1_000.0),
)
SIZE = len(BOUNDS) + 1
_EDGES = (0.0, *BOUNDS, BOUNDS[-1])  # of the entries; of the last one it is not known where it ends
UNFINISHED = ("revoked", "put_back")  # these are in no histogram
OUTCOMES = ("failed", "retried", "rejected", "ignored", *UNFINISHED)  # all others have succeeded

RUN, WAIT = 0, SIZE  # where the histograms begin
RUN_SUM, WAIT_SUM = 2 * SIZE, 2 * SIZE + 1
OUTCOME = 2 * SIZE + 2  # where the outcomes begin
LENGTH = OUTCOME + len(OUTCOMES)

MOST_SERIES = 200  # names of tasks, and pairs of task and exception, that are told apart
OTHER = "other"  # stands for all further names


@record
class TaskNumbers:
    """Such a list, to be read."""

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
    def run_sum(self) -> float:
        """Seconds."""
        return self.numbers[RUN_SUM]

    @property
    def wait_sum(self) -> float:
        """Seconds."""
        return self.numbers[WAIT_SUM]

    @property
    def outcomes(self) -> Mapping[str, int]:
        """How many runs ended in each way, ``succeeded`` first."""
        counts = self.numbers[OUTCOME:]
        succeeded = sum(self.run) - sum(counts[: -len(UNFINISHED)])
        return dict(zip(("succeeded", *OUTCOMES), map(int, (succeeded, *counts)), strict=True))


def added_up(many: Iterable[Sequence[float]]) -> Sequence[float]:
    """The numbers of several tasks as those of one."""
    return [sum(each) for each in zip([0] * LENGTH, *many, strict=True)]


def quantiles(histogram: Sequence[float], shares: Iterable[float]) -> list[float] | None:
    """For each of ``shares`` (above 0, up to 1) the time that such a share of all took at most, read off a straight
    line between bounds; None if none is there.
    """
    below = [0.0, *accumulate(histogram)]
    if below[-1] <= 0:
        return None
    times = []
    for share in shares:
        wanted = share * below[-1]
        place = bisect_left(below, wanted) - 1
        least, most = _EDGES[place], _EDGES[place + 1]
        times.append(least + (most - least) * (wanted - below[place]) / histogram[place])
    return times


def quantile(histogram: Sequence[float], share: float) -> float | None:
    """The same for one share."""
    times = quantiles(histogram, (share,))
    return None if times is None else times[0]
