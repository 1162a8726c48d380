"""Finds the task names that mostly wait and that a default holds back, and logs each of them once.

Rule: this costs a task nothing. It samples what the scheduler knows anyway. ``control/diagnosis/holds`` has the
wording.
"""

from __future__ import annotations

import logging
import math
import shlex
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from greenworker.base.clock import Timer
from greenworker.control.checkup import deployment_flags, measured_tasks
from greenworker.control.diagnosis.behavior import runs_per_core
from greenworker.control.diagnosis.facts import TaskFacts
from greenworker.control.diagnosis.holds import (
    CHILD_COUNT,
    DJANGO_SLOT,
    DOCTOR,
    IN_CHILDREN,
    ONE_AT_A_TIME,
    SLOTS,
    describe_hold,
    with_new_file,
)
from greenworker.control.diagnosis.vitals import Hold
from greenworker.control.node import IsolationView, Node
from greenworker.execution.scheduling import waits
from greenworker.execution.scheduling.stats import TaskStats
from greenworker.settings.baseline import has_default_concurrency, has_django_concurrency, may_run_green

logger = logging.getLogger(__name__)

# In seconds
SAMPLE_INTERVAL = 1.0
REPORT_AFTER = 20.0  # for which a name must have been held
MAX_GAP = 3.5  # A busy worker has a free slot now and then, which does not end a hold.
REVIEW_INTERVAL = 5.0

MIN_GAIN = 2  # times
MAX_HOLDS = 20  # in a report


@dataclass(slots=True)
class HeldName:
    """When a name was first and last seen waiting (monotonic), what for, and the most of it that ran meanwhile."""

    since: float
    seen_at: float
    wait: waits.Wait
    running: int = 1


class Holds:
    """Samples in the timer's thread. Any thread may call ``report``. ``count`` asks the broker for queues' depths."""

    def __init__(
        self, node: Node, timer: Timer, isolation: IsolationView, count: Callable[[Sequence[str]], Mapping[str, int]]
    ) -> None:
        self.has_been_full = False  # whether a sample has found all slots taken
        self._node = node
        self._timer = timer
        self._isolation = isolation
        self._count = count
        self._held: dict[TaskStats, HeldName] = {}
        self._holds: list[Hold] = []  # the reviewing thread replaces it
        self._reviewed_at = -math.inf
        self._is_reviewing = False
        self._logged: set[str] = set()
        timer.call_later(SAMPLE_INTERVAL, self._sample)

    def report(self) -> list[Hold]:
        """Return the present holds."""
        return self._holds[:MAX_HOLDS]

    def _sample(self) -> None:
        self._timer.call_later(SAMPLE_INTERVAL, self._sample)
        now = time.monotonic()
        self.has_been_full |= self._node.pool.busy >= self._node.settings.worker.slots.maximum
        self._held = {stats: held for stats, held in self._held.items() if now < held.seen_at + MAX_GAP}
        for stats in list(self._node.scheduler.statistics.by_name.values()):
            if (wait := self._wait_of(stats, now)) is not None:
                held = self._held.setdefault(stats, HeldName(now, now, wait))
                held.seen_at = now
                held.wait = wait
                held.running = max(held.running, stats.running)
        lasting = {stats: held for stats, held in self._held.items() if now >= held.since + REPORT_AFTER}
        if not lasting:
            self._holds = []
        elif not self._is_reviewing and now >= self._reviewed_at + REVIEW_INTERVAL:
            self._is_reviewing = True
            self._reviewed_at = now
            threading.Thread(target=self._review, args=(lasting,), name="holds", daemon=True).start()

    def _wait_of(self, stats: TaskStats, now: float) -> waits.Wait | None:
        """Return what a name's tasks wait for, if a default may be the cause. They may all be on the broker."""
        if stats.waiting:
            wait = stats.held_by(now)
            return wait if wait in (waits.CHILD, waits.SLOT, waits.ONE_AT_A_TIME) else None
        pool = self._node.pool
        return waits.SLOT if stats.running and pool.busy >= pool.size else None

    def _review(self, lasting: Mapping[TaskStats, HeldName]) -> None:
        """Find the holds among these names, and log the new ones. This may wait for the broker."""
        try:
            self._holds = self._find(lasting)
        finally:
            self._is_reviewing = False
        for hold in self._holds:
            if hold.task not in self._logged:
                self._logged.add(hold.task)
                finding = describe_hold(hold)
                command = shlex.join([*DOCTOR.split(), *deployment_flags(sys.argv[1:])])
                fix = with_new_file(finding.fix).replace(DOCTOR, command).replace("\n", " ")
                logger.warning("Task %s. Fix: %s", finding.text, fix)

    def _find(self, lasting: Mapping[TaskStats, HeldName]) -> list[Hold]:
        facts = measured_tasks(self._node, [stats.name for stats in lasting])
        defaults = {stats: self._default(held.wait, facts[stats.name]) for stats, held in lasting.items()}
        queues = sorted({stats.queue for stats, default in defaults.items() if default})
        if not queues:
            return []
        depths = self._count(queues)
        settings = self._node.settings
        processes = settings.worker.processes or 1
        children = self._node.pool.size * processes if self._isolation.children_follow_slots else None
        holds = []
        for stats, default in defaults.items():
            name = stats.name
            running = lasting[stats].running
            # The gain is that of all the names that share the children or the slots.
            if default in (IN_CHILDREN, CHILD_COUNT):
                running = max(running, len(self._isolation.children().pids))
            elif default in (SLOTS, DJANGO_SLOT):
                running = self._node.pool.size
            backlog = stats.waiting + depths.get(stats.queue, 0)
            if not (default and backlog):
                continue
            if facts[name].limiting_section:  # then that holds it
                continue
            per_core = runs_per_core(facts[name].typical_run) or 0
            per_core = min(per_core, facts[name].allowed_at_once or per_core)
            if per_core >= MIN_GAIN * running:
                hold = Hold(
                    task=name,
                    default=default,
                    running=running,
                    backlog=backlog,
                    queue=stats.queue,
                    per_core=per_core,
                    processes=processes,
                    children=children,
                    worker=settings.worker_name,
                    has_limit_store=self._node.vitals.has_limit_store,
                )
                holds.append(hold)
        return holds

    def _default(self, wait: waits.Wait, facts: TaskFacts) -> str | None:
        """Return the default that holds a name, as a key of REASONS, or None if a setting or the task itself does."""
        settings = self._node.settings
        if wait is waits.ONE_AT_A_TIME:
            return ONE_AT_A_TIME
        if facts.is_in_children_by_default and may_run_green(settings):
            return IN_CHILDREN
        if settings.worker.pool == "solo":
            return None
        if has_django_concurrency(settings) and not facts.in_children:
            return DJANGO_SLOT
        if facts.in_children and self._isolation.has_default_children:
            return CHILD_COUNT
        return SLOTS if has_default_concurrency(settings) and not facts.in_children else None
