"""Judges how a task name's green runs block the event loop. Durations are in seconds."""

from __future__ import annotations

from greenworker.isolation.placement.verdicts import Cause

WINDOW = 50  # runs that the mean blocking time covers, roughly
HEAVY = 0.01  # of blocking in the average run
RUN_WEIGHT = 0.2  # of the latest run, in a moving average
MIN_RUNS = 10  # a new name counts as having run this often, because a first run also connects and fills caches
MAX_BLOCK = 1.0  # that one block counts for at most, so that one accident is soon forgotten
LONG_BLOCK = 2.0  # a run that blocks for longer is not given a second chance
EARLY_BLOCK = 0.25  # that two runs must each have blocked for, while it is not known how long the name's runs wait
MANY_RUNNING = 10  # with that many tasks running, one long block among a name's first runs is excused
WORST_RUNS = 8  # whose blocks are summed up separately
WAITING_RUNS = 3  # that must have waited inside C. On a busy machine, a wait for the GIL or the kernel looks the same


def blocks_heavily(seconds: float, runs: float) -> bool:
    """Return whether a name belongs in children if its ``runs`` have blocked for ``seconds``, not counting one run."""
    return seconds >= HEAVY * max(runs, MIN_RUNS)


class Blocks:
    """How a name's recent green runs have blocked the worker. Older runs count less in the sums.

    Rule: the worst run is left out, because it may only have loaded a library. Only a long block counts by itself.
    """

    def __init__(self, runs: int, first_run: float) -> None:
        """``runs`` have ended without a block, before the one that ``first_run`` identifies."""
        self._runs = float(min(runs, WINDOW))
        self._running = 0  # at the last block
        self._blocked = 0.0
        self._in_c = 0.0  # the part of that which was spent waiting inside C
        self._runs_in_c: set[float] = set()  # the first few that did so
        self._first_run = first_run
        self._by_run: dict[float, float] = {}  # for the WORST_RUNS
        self._may_set_up = runs < WINDOW  # the name is new in this process, and no long block has been excused
        self._yielded: float | None = None  # a moving average of the time in which a run lets others run

    @property
    def mean(self) -> float:
        return self._blocked / max(self._runs, self._running, 1.0)

    @property
    def are_over(self) -> bool:
        return self._blocked / max(self._runs, 1.0) < HEAVY / 300

    def add_run(self, yielded: float) -> None:
        before = yielded if self._yielded is None else self._yielded
        self._yielded = before + RUN_WEIGHT * (yielded - before)
        decay = 1 - 1 / WINDOW
        self._runs = self._runs * decay + 1
        self._blocked *= decay
        self._in_c *= decay
        for run in self._by_run:
            self._by_run[run] *= decay

    def add_block(
        self, seconds: float, run: float, *, is_in_c: bool, children: int, waited: float, running: int = 1
    ) -> Cause | None:
        """Return why the name must go to ``children`` child processes, if so. A run there has ``waited`` that long.

        ``running`` is the number of its green runs that have not ended, including this one.
        """
        counted = min(seconds, MAX_BLOCK)
        self._running = running
        self._blocked += counted
        self._add_to_run(run, counted)
        if is_in_c:
            self._in_c += counted
            if len(self._runs_in_c) < WAITING_RUNS:
                self._runs_in_c.add(run)
        is_mostly_in_c = self._in_c > self._blocked / 2
        is_long = max(seconds, self._by_run.get(self._first_run, 0.0)) >= LONG_BLOCK
        if is_long and self._may_set_up and running >= MANY_RUNNING:
            # Moving the name would hold up a backlog of tasks that wait, for what may never happen again.
            self._may_set_up = False
            is_long = False
        expected_yield = waited or None  # unknown until it has run in a child
        if is_mostly_in_c:
            expected_yield = 0.0  # in a child, a wait inside C looks like any other
        is_heavy = self._is_heavy(seconds, children, expected_yield)
        if is_heavy and is_mostly_in_c:
            if len(self._runs_in_c) + is_long >= WAITING_RUNS:  # a long wait counts twice
                return Cause.WAITS_IN_C
        elif is_heavy:
            return Cause.BLOCKS
        return Cause.BLOCKS if is_long else None

    def _add_to_run(self, run: float, seconds: float) -> None:
        by_run = self._by_run
        if run not in by_run and len(by_run) >= WORST_RUNS:
            least = min(by_run, key=by_run.__getitem__)
            if seconds <= by_run[least]:
                return
            del by_run[least]
        by_run[run] = by_run.get(run, 0.0) + seconds

    def _is_heavy(self, seconds: float, children: int, expected_yield: float | None) -> bool:
        """Return whether the name blocks much, and ``children`` could keep up with it."""
        if len(self._by_run) < 2:
            return False
        *_, second_worst, worst = sorted(self._by_run.values())
        others = self._blocked - worst
        runs = max(self._runs + 1, self._running)
        blocked = max(others / runs, min(seconds, second_worst))
        yielded = expected_yield if self._yielded is None else self._yielded
        if yielded is None:  # no run has ended since the first block, so they may all be waiting for a slow service
            return second_worst >= EARLY_BLOCK and blocks_heavily(others, runs)
        # The worker can finish 1 / blocked runs a second, and each child 1 / (blocked + yielded).
        return blocked * children >= blocked + yielded and blocks_heavily(others, runs)
