"""Sets up a worker's child processes, and reports where its tasks run."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from socket import socket
from typing import TYPE_CHECKING, Any

from greenworker.app.app import App
from greenworker.app.limits import BUILTIN_PREFIX
from greenworker.base.clock import Timer
from greenworker.base.patterns import pattern_for
from greenworker.base.resources import cpu_count, default_memory_budget
from greenworker.base.shared_flag import SharedFlag
from greenworker.base.shared_times import SharedTimes
from greenworker.base.tree_memory import TreeMemory
from greenworker.control.diagnosis.facts import TaskFacts
from greenworker.control.node import Children
from greenworker.errors import GreenworkerError
from greenworker.execution.isolation.children.allowance import ChildAllowance
from greenworker.execution.isolation.children.fork_server import ForkServer
from greenworker.execution.isolation.children.plan import plan_children
from greenworker.execution.isolation.modes import FOR_PREFORK, Modes
from greenworker.execution.scheduling.stats import Statistics
from greenworker.execution.scheduling.waits import CHILD, SLOT
from greenworker.pool.base import Pool
from greenworker.settings.baseline import Baseline, has_default_concurrency, has_fixed_concurrency, has_one_slot
from greenworker.settings.model import Settings
from greenworker.settings.named import GREEN, PROCESS
from greenworker.settings.shutdown import UNATTENDED_TIMEOUT, unattended_timeout
from greenworker.worker.engine import Engine

if TYPE_CHECKING:  # imported where they are used, because most workers with only green tasks need none of them
    from greenworker.execution.isolation.children.process import ChildProcess
    from greenworker.execution.scheduling.gates.child import ChildGate

logger = logging.getLogger(__name__)

KEPT_CHILDREN = 1  # beside green tasks
CONNECTION_SHARE = 0.75  # of [worker] database_connections that children may take from green tasks by default


class Isolation:
    """``settings`` are the worker's, with as many slots as its children need."""

    def __init__(
        self, app: App, settings: Settings, baseline: Baseline, restart: Callable[[], None], *, may_fork: bool
    ) -> None:
        """Without ``may_fork``, all tasks run in the worker."""
        self.modes = modes = Modes(app, may_fork=may_fork)
        self.server: ForkServer | None = None  # set by the controller
        self.pool_has_sessions = SharedFlag()  # written by the pool of Django's connections, and read by children
        self.database_times = SharedTimes()  # written and read by each process's RefusalGuard
        self._app = app
        self._baseline = baseline
        self._restart = restart
        self._is_default_green = modes.default.isolation == GREEN
        # Projects assign GPUs and ports by the index, so children get the ones that they would have in prefork.
        children_come_first = baseline.is_prefork and modes.has_children and not self._is_default_green
        self.own_index = baseline.processes if children_come_first else 0
        is_for_green = self._is_default_green and modes.has_green_tasks
        self._plan = plan_children(settings, cores=cpu_count(), is_default_green=is_for_green)
        self.has_default_children = self._plan.is_default
        self.children_follow_slots = self._plan.follows_slots and modes.has_children
        self.settings = self._with_slots_for_children(settings)
        self._gate: ChildGate | None = None
        self._statistics: Statistics | None = None  # ``make_gate`` sets it

    def _with_slots_for_children(self, settings: Settings) -> Settings:
        """Give each child a slot, unless the operator has set the slots. Without green tasks, more are of no use."""
        if has_fixed_concurrency(settings) and not has_default_concurrency(settings):
            return settings
        if not self.modes.has_green_tasks:
            slots = self._plan.most
        elif self.modes.has_children and not self._is_default_green:
            slots = max(settings.worker.concurrency, self._plan.most)
        else:
            return settings
        return replace(settings, worker=replace(settings.worker, concurrency=slots))

    def make_gate(
        self,
        *,
        engine: Engine,
        pool: Pool,
        statistics: Statistics,
        timer: Timer,
        send_event: Callable[[str, Mapping[str, Any]], object],
        connect_child: Callable[[], socket] | None = None,
    ) -> ChildGate | None:
        """Create the gate, or return None if all tasks are green."""
        self._statistics = statistics
        if self.server is None:
            return None
        from greenworker.execution.isolation.children.pool import ChildPool
        from greenworker.execution.isolation.children.process import EXIT_TIMEOUT, ChildServices
        from greenworker.execution.scheduling.gates.child import ChildGate

        handoff, soft_limit_error = engine.handoff(self._app), engine.executor.soft_limit_error
        exit_timeout = EXIT_TIMEOUT
        if self.settings.celery_pool is not None:  # prefork waits for worker_process_shutdown however long it takes
            exit_timeout = max(UNATTENDED_TIMEOUT, unattended_timeout(self.settings))
        services = ChildServices(self.server, handoff, timer, soft_limit_error, send_event, connect_child, exit_timeout)
        self._gate = ChildGate(
            names=self.modes,
            pool=ChildPool(services, self.own_index if self.modes.has_green_tasks else None, self._is_kept),
            allowance=self._allowance(pool),
            timer=timer,
            restart=self._restart,
            first_children=self._first_children(),
        )
        return self._gate

    # --- children ---------------------------------------------------------------------------------------------------

    def _allowance(self, pool: Pool) -> ChildAllowance:
        plan, worker = self._plan, self.settings.worker
        budget = worker.memory_budget or default_memory_budget()
        if self.settings.worker_name:  # all named workers share one budget
            memory = TreeMemory(os.getppid())
        else:
            memory = TreeMemory(os.getpid())
            budget = max(1, budget // (worker.processes or 1))

        def most() -> int:
            return pool.size if plan.follows_slots else plan.most

        return ChildAllowance(plan.assured, most, budget, self.child_count, memory)

    def _first_children(self) -> int:
        """Return how many children start with the worker. A new one's first task has to import and connect."""
        if not self._baseline.is_prefork:
            return 0
        if self.modes.has_green_tasks:
            return int(has_one_slot(self.settings))
        autoscale = self.settings.worker.autoscale
        return self._baseline.processes if autoscale is None else max(1, autoscale.minimum)

    def _is_kept(self, child: ChildProcess) -> bool:
        """Return whether an idle child stays. Prometheus may scrape each of the processes that prefork would have."""
        assert self._gate is not None
        if child.serves_port and child.index < self.own_index:
            return True
        if self.modes.has_green_tasks:
            return self._baseline.is_prefork and self.child_count() <= KEPT_CHILDREN
        return self.child_count() <= self._gate.allowance.children()  # which autoscaling and pool_shrink lower

    def check_children(self) -> None:
        """Raise GreenworkerError if all tasks run in children, and none can start."""
        if self._gate is not None and not self.modes.has_green_tasks:
            try:
                self._gate.start_children(1)
            except OSError as exc:
                raise GreenworkerError(f"all its tasks need a child process, but none can start: {exc}") from exc

    def child_connections(self) -> int:
        """Return how many of ``database_connections`` the children take."""
        worker = self.settings.worker
        if worker.children is not None:
            return self.child_count()
        share = int(CONNECTION_SHARE * worker.database_connections) // (worker.processes or 1)
        return min(self.child_count(), max(1, share))

    def child_count(self) -> int:
        """Return the number of child processes."""
        return 0 if self._gate is None else len(self._gate.pool)

    def children(self) -> Children:
        """Return the child processes."""
        if self._gate is None or self._statistics is None:
            return Children([], 0, 0, None)
        now = time.monotonic()
        held = [stats for stats in list(self._statistics.by_name.values()) if stats.held_by(now) in (CHILD, SLOT)]
        waiting = sum(stats.waiting for stats in held if stats.name in self.modes)
        return Children(self._gate.pool.pids, self._gate.busy, waiting, self._gate.allowance.fitting)

    def describe(self) -> str | None:
        """Describe the children for the startup banner, if there can be any."""
        if self.server is None:
            return None
        tasks = "all tasks"
        if self.modes.has_green_tasks:
            count = sum(name in self.modes for name in self._app.tasks if not name.startswith(BUILTIN_PREFIX))
            tasks = f"{count} of the {self._app.tasks.own_count()} tasks"
        return f"up to {min(self._plan.most, self.settings.worker.slots.maximum)} process(es), for {tasks}"

    # --- reports ----------------------------------------------------------------------------------------------------

    def advice(self, task: str) -> str:
        """Return a sentence for the warning that ``task`` has blocked the event loop, or "" if there is no advice."""
        if task not in self._app.tasks or task in self.modes:
            return ""
        # One block may be a warm-up, so the advice has a condition.
        return (
            ". If it does that in most runs, and fills no cache in memory for other tasks, run it in child processes: "
            f"add the lines '[task {pattern_for(task)}]' and 'isolation = {PROCESS}' to the worker's INI file"
        )

    def tasks(self, names: Sequence[str]) -> dict[str, TaskFacts]:
        """Return where these task names run, and the typical run of those in children."""
        tasks = {}
        for name in names:
            mode = self.modes.of(name)
            tasks[name] = TaskFacts(
                isolation=mode.isolation,
                has_own_isolation=mode.is_own,
                in_children=mode.isolation == PROCESS,
                is_in_children_by_default=mode == FOR_PREFORK,
                typical_run=None if self._gate is None else self._gate.measures.typical(name),
            )
        return tasks

    def info(self) -> dict[str, Any]:
        """Return the reply to ``inspect isolation``. ``tasks`` and ``green_tasks`` have the reason for each name."""
        children = self.children()
        reasons: dict[str, dict[str, str]] = {PROCESS: {}, GREEN: {}}
        used = {} if self._statistics is None else self._statistics.by_name
        for name, mode in self.modes.by_name.items():
            if name in used or not name.startswith(BUILTIN_PREFIX):
                reasons[mode.isolation][name] = mode.reason
        most = 0 if self._gate is None else self._gate.allowance.final
        return {
            "tasks": reasons[PROCESS],
            "green_tasks": reasons[GREEN],
            "children": children.pids,
            "max_children": min(most, self.settings.worker.slots.maximum) if not self._plan.follows_slots else most,
            "busy": children.busy,
            "waiting": children.waiting,
            "fitting_children": children.fitting,
        }
