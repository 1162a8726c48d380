"""Finds the task names whose backlog this worker holds back out of caution, and logs each of them once.

Rule: this costs a task nothing. It samples what the scheduler knows anyway. ``diagnosis/holds`` has the wording.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from greenworker.base.clock import Timer
from greenworker.base.resources import default_memory_budget
from greenworker.control.node import IsolationView, Node
from greenworker.diagnosis.facts import TaskFacts
from greenworker.diagnosis.holds import describe_hold
from greenworker.diagnosis.vitals import Hold
from greenworker.execution.request import Stage
from greenworker.isolation.placement.verdicts import Cause
from greenworker.scheduling.stats import TaskStats
from greenworker.scheduling.waits import CHILD, CONNECTION, EXPECTED_MEMORY, LIMIT, LOCK, MEMORY, SLOT, Wait
from greenworker.settings.baseline import baseline_of, has_fixed_concurrency

logger = logging.getLogger(__name__)

# In seconds
SAMPLE_INTERVAL = 1.5
REPORT_AFTER = 2.5  # for which a name must have waited. It is short because the dashboard asks only every ten seconds
LOG_AFTER = 8.0  # the same for the log. By then, the holds of quick tasks have ended by themselves
COUNT_INTERVAL = 10.0

MAX_HOLDS = 20  # in a report
CAUTIOUS_WAITS = (CHILD, CONNECTION, EXPECTED_MEMORY, LIMIT, LOCK, MEMORY, SLOT)
# What has set a name's concurrency limit, as ``ConcurrencyPolicy.explain`` says it
FIXED_LIMITS = ("mail", "ssh", "lock")
GROWING_LIMITS = ("backlog", "unrelated_failures")  # it rises with each run that succeeds
AT_MAXIMUM = "maximum"  # it has reached the worker's number of slots
SKIPPED_BY_FLAG = (Cause.NEW, Cause.CHANGED, Cause.INCONCLUSIVE)  # --thread-safe makes such a name green


class Count(NamedTuple):
    """The tasks of a name that run and wait in this worker, and those of any name that wait in its queue."""

    running: int
    waiting: int
    queued: int


class Holds:
    """Samples in the timer's thread. Any thread may call ``report``. ``count`` asks the broker for queues' depths."""

    def __init__(
        self, node: Node, timer: Timer, isolation: IsolationView, count: Callable[[Sequence[str]], Mapping[str, int]]
    ) -> None:
        self._node = node
        self._timer = timer
        self._isolation = isolation
        self._count = count
        # For each task name: what it waited for in the latest sample, and since when it has waited in every sample
        self._waits: dict[TaskStats, tuple[Wait, float]] = {}
        self._counts: dict[str, Count] = {}  # by task name; the counting thread replaces it
        self._counted_at = -math.inf
        self._is_counting = False
        self._logged: set[tuple[str, str]] = set()  # task names and causes
        timer.call_later(SAMPLE_INTERVAL, self._sample)

    def _sample(self) -> None:
        """Note what each task name waits for. If any is held, have the backlogs counted, and log the new holds."""
        self._timer.call_later(SAMPLE_INTERVAL, self._sample)
        now = time.monotonic()
        waits = {}
        for stats in list(self._node.scheduler.statistics.by_name.values()):
            wait = self._wait_of(stats, now)
            if wait is not None and wait in CAUTIOUS_WAITS:
                _, since = self._waits.get(stats, (wait, now))
                waits[stats] = wait, since
        self._waits = waits
        held = [stats for stats, _, _ in self._find(REPORT_AFTER)]
        if not held:
            self._counts = {}
            return
        is_due = now >= self._counted_at + COUNT_INTERVAL or not self._counts
        if is_due and not self._is_counting:
            self._is_counting = True
            self._counted_at = now
            threading.Thread(target=self._count_backlogs, args=(held,), name="holds", daemon=True).start()
        self._log_new()

    def _wait_of(self, stats: TaskStats, now: float) -> Wait | None:
        """Return what a name's tasks wait for. With a full prefetch, they may all be waiting on the broker."""
        if stats.waiting:
            return stats.held_by(now)
        may_wait_on_broker = self._node.scheduler.statistics.is_prefetch_full and stats.task.running
        if may_wait_on_broker and stats.task.is_at_limit(now):
            return LIMIT
        return None

    def _count_backlogs(self, held: Sequence[TaskStats]) -> None:
        """Count the tasks on the broker and in the worker at one moment, because messages move between the two."""
        try:
            depths = self._count(sorted({stats.queue for stats in held}))
            self._counts = {
                stats.task.name: Count(stats.task.running, stats.waiting, depths.get(stats.queue, 0)) for stats in held
            }
        finally:
            self._is_counting = False

    def _log_new(self) -> None:
        for hold in self.report(LOG_AFTER):
            if (hold.task, hold.cause) not in self._logged:
                self._logged.add((hold.task, hold.cause))
                finding = describe_hold([hold])
                logger.warning("%s. Fix: %s", finding.text, finding.fix)

    def report(self, seconds: float = REPORT_AFTER) -> list[Hold]:
        """Return the holds that have lasted so long, each with the settings on which its advice depends."""
        counts = self._counts
        holds = []
        for stats, cause, facts in self._find(seconds):
            count = counts.get(stats.task.name)
            if count is not None and count.waiting + count.queued:
                holds.append(self._describe(stats, cause, facts, count))
        holds.sort(key=lambda hold: hold.waiting, reverse=True)
        return holds[:MAX_HOLDS]

    def _find(self, seconds: float) -> Iterator[tuple[TaskStats, str, TaskFacts]]:
        """Yield each name that has been held for ``seconds``, with the cause of the hold and the name's facts."""
        now = time.monotonic()
        lasting = {stats: wait for stats, (wait, since) in self._waits.items() if now >= since + seconds}
        if not lasting:
            return
        tasks = self._isolation.tasks()
        for stats, wait in lasting.items():
            facts = tasks.get(stats.task.name, TaskFacts())
            if cause := self._cause(stats, wait, facts):
                yield stats, cause, facts

    def _cause(self, stats: TaskStats, wait: Wait, facts: TaskFacts) -> str | None:
        """Return why the worker's caution holds a name, as a key of ADVISERS in ``diagnosis/holds``.

        Return None if its tasks wait for another reason: a setting, a service's limit or the CPU.
        """
        if wait is CONNECTION:
            return "connections"
        limit_cause = None
        if stats.task.limit is not None:
            _, limit_cause, _ = self._node.scheduler.statistics.policy.explain(stats.task, time.monotonic())
        if limit_cause in FIXED_LIMITS:
            return limit_cause
        if wait in (MEMORY, EXPECTED_MEMORY):
            return "memory"
        if wait is SLOT and has_fixed_concurrency(self._node.settings):  # The user has chosen that number.
            return None
        is_worker_full = wait in (CHILD, SLOT) or limit_cause == AT_MAXIMUM
        is_limit_growing = not is_worker_full and limit_cause in GROWING_LIMITS
        if facts.in_children and (is_worker_full or is_limit_growing):
            return self._cause_in_children(stats.task.name, facts, is_limit_growing=is_limit_growing)
        return "growth" if is_limit_growing else None

    def _cause_in_children(self, name: str, facts: TaskFacts, *, is_limit_growing: bool) -> str | None:
        """Like ``_cause``, for a name that runs in children, and waits for one or for its limit to grow."""
        if self._computes(name, facts):
            return None
        if facts.cause in SKIPPED_BY_FLAG:
            return "examination"
        children = self._isolation.children()
        fills_memory_budget = children.fitting is not None and children.busy >= children.fitting
        if fills_memory_budget:
            return "memory"
        has_isolation_process = facts.cause == Cause.SETTING
        if has_isolation_process and is_limit_growing:
            return "growth"
        settings = self._node.settings
        has_chosen_number = has_fixed_concurrency(settings) or settings.worker.children is not None
        return None if has_isolation_process and has_chosen_number else "children"

    def _computes(self, name: str, facts: TaskFacts) -> bool:
        """Return whether more runs at once would only share the same cores."""
        if facts.cpu_seconds is not None:
            return facts.computes
        # No run has ended yet, so look at what most of the running ones are doing.
        running = [each.child for each in self._node.ledger.at(Stage.RUNNING) if each.name == name]
        computing = sum(child.is_computing() for child in running if child is not None)
        return 2 * computing > len(running)

    def _describe(self, stats: TaskStats, cause: str, facts: TaskFacts, count: Count) -> Hold:
        settings = self._node.settings
        worker = settings.worker
        processes = worker.processes or 1
        server = stats.task.fixed_service
        return Hold(
            cause=cause,
            running=count.running,
            waiting=count.waiting,
            queued=count.queued,
            reason=facts.place_reason,
            shares_state=facts.cause == Cause.SHARES,
            examined_runs=facts.examined_runs,
            task=stats.task.name,
            queue=stats.queue,
            has_limit_store=self._node.vitals.has_limit_store,
            host=None if server is None else server.host,
            worker=settings.worker_name,
            processes=processes,
            baseline=baseline_of(settings).concurrency * processes,
            is_fixed=has_fixed_concurrency(settings),
            has_minimum=worker.min_concurrency is not None,
            has_children_limit=worker.children is not None,
            database_connections=worker.database_connections,
            memory_budget=worker.memory_budget or default_memory_budget(),
        )
