"""Judges how a task name's green runs block the event loop. Durations are in seconds."""

from __future__ import annotations

from greenworker.isolation.placement.verdicts import Cause

WINDOW = 50  # runs that the mean blocking time covers, roughly
HEAVY = 0.01  # of blocking in the average run
RUN_WEIGHT = 0.2  # of the latest run, in a moving average
MIN_RUNS = 10  # a new name counts as having run this often, because a first run also connects and fills caches
MAX_BLOCK = 1.0  # that one block counts for at most, so that one accident is soon forgotten
LONG_BLOCK = 2.0  # a run that blocks for longer is not given a second chance
WAITING_RUNS = 3  # that must have waited inside C. On a busy machine, a wait for the GIL or the kernel looks the same


def blocks_heavily(seconds: float, runs: float) -> bool:
    """Return whether a name belongs in children if its ``runs`` have blocked for ``seconds``, not counting one run."""
    return seconds >= HEAVY * max(runs, MIN_RUNS)


class Blocks:
    """How a name's recent green runs have blocked the worker. Older runs count less in the sums."""

    def __init__(self, runs: int, first_run: float) -> None:
        """``runs`` have ended without a block, before the one that ``first_run`` identifies."""
        self._runs = float(min(runs, WINDOW))
        self._blocked = 0.0
        self._in_c = 0.0  # the part of that which was spent waiting inside C
        self._runs_in_c: set[float] = set()  # the first few that did so
        self._first_run = first_run
        self._in_first_run = 0.0  # which may only have loaded a library
        self._yielded: float | None = None  # a moving average of the time in which a run lets others run

    @property
    def mean(self) -> float:
        return self._blocked / max(self._runs, 1.0)

    @property
    def are_over(self) -> bool:
        return self.mean < HEAVY / 300

    def add_run(self, yielded: float) -> None:
        before = yielded if self._yielded is None else self._yielded
        self._yielded = before + RUN_WEIGHT * (yielded - before)
        decay = 1 - 1 / WINDOW
        self._runs = self._runs * decay + 1
        self._blocked *= decay
        self._in_c *= decay
        self._in_first_run *= decay

    def add_block(self, seconds: float, run: float, *, is_in_c: bool, children: int, waited: float) -> Cause | None:
        """Return why the name must go to ``children`` child processes, if so. A run there has ``waited`` that long."""
        counted = min(seconds, MAX_BLOCK)
        self._blocked += counted
        if run == self._first_run:
            self._in_first_run += counted
        if is_in_c:
            self._in_c += counted
            if len(self._runs_in_c) < WAITING_RUNS:
                self._runs_in_c.add(run)
        is_mostly_in_c = self._in_c > self._blocked / 2
        is_long = max(seconds, self._in_first_run) >= LONG_BLOCK
        expected_yield = 0.0 if is_mostly_in_c else waited  # in a child, a wait inside C looks like any other
        is_heavy = self._is_heavy(seconds, children, expected_yield)
        if is_heavy and is_mostly_in_c:
            if len(self._runs_in_c) + is_long >= WAITING_RUNS:  # a long wait counts twice
                return Cause.WAITS_IN_C
        elif is_heavy:
            return Cause.BLOCKS
        return Cause.BLOCKS if is_long else None

    def _is_heavy(self, seconds: float, children: int, expected_yield: float) -> bool:
        """Return whether the name blocks much, and ``children`` could keep up with it."""
        if self._yielded is None:  # no run has ended since the first block
            blocked = seconds
            yielded = expected_yield
        else:
            blocked = max(self.mean, seconds)
            yielded = self._yielded
        # The worker can finish 1 / blocked runs a second, and each child 1 / (blocked + yielded).
        if blocked * children < blocked + yielded:
            return False
        return blocks_heavily(self._blocked - self._in_first_run, self._runs + 1)
