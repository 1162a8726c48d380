"""Sets up a worker's child processes: which tasks may use them, and how many there may be."""

from __future__ import annotations

import logging
import os
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from greenworker.app.app import App
from greenworker.app.limits import limits_of
from greenworker.base.clock import Timer
from greenworker.base.resources import cpu_count, cpu_limit, default_memory_budget
from greenworker.base.shared_flag import SharedFlag
from greenworker.base.shared_times import SharedTimes
from greenworker.base.tree_memory import TreeMemory
from greenworker.control.node import Children
from greenworker.control.vitals import project_line
from greenworker.diagnosis.facts import TaskFacts
from greenworker.diagnosis.vitals import StateFinding
from greenworker.errors import GreenworkerError
from greenworker.execution.ledger import Ledger
from greenworker.execution.request import Request, Stage
from greenworker.execution.shared_state import WORKING_DIRECTORY, SharedState
from greenworker.green.backends import get_backend
from greenworker.green.direct_use import watch_direct_use
from greenworker.integrations.django.release import uses_django
from greenworker.isolation.children.allowance import ChildAllowance
from greenworker.isolation.children.fork_server import ForkServer
from greenworker.isolation.children.plan import has_child_per_slot, plan_children
from greenworker.isolation.placement.choices import globals_versions
from greenworker.isolation.placement.decisions import Setup
from greenworker.isolation.placement.footprints import RunningCode
from greenworker.isolation.placement.modes import first_verdict, has_own_isolation, isolation_modes
from greenworker.isolation.placement.task_code import CallGraph, code_version, task_version
from greenworker.isolation.placement.verdict_file import VerdictFile, from_rows
from greenworker.isolation.placement.verdicts import Cause, Verdict
from greenworker.pool.base import Pool
from greenworker.scheduling.stats import Statistics
from greenworker.settings.baseline import Baseline, has_fixed_concurrency, has_one_slot
from greenworker.settings.kinds import AutoSlots
from greenworker.settings.model import Settings
from greenworker.settings.named import AUTO, GREEN, PROCESS
from greenworker.settings.state import state_directory
from greenworker.sharing.hazards import Hazard, is_cleared
from greenworker.sharing.source import ProjectCode
from greenworker.watchdog.loop_monitor import locations
from greenworker.worker.engine import Engine
from greenworker.worker.learned_store import LearnedStore

if TYPE_CHECKING:  # imported where they are used, because a worker with only green tasks needs none of them
    from greenworker.isolation.children.limits import ChildLimits
    from greenworker.isolation.children.process import ChildProcess
    from greenworker.isolation.placement.evidence import Placement
    from greenworker.isolation.placement.profiles import Profile
    from greenworker.isolation.placement.state_watch import WorkerWatch
    from greenworker.isolation.placement.table import VerdictTable
    from greenworker.scheduling.gates.child import ChildGate

logger = logging.getLogger(__name__)

TOPIC = "verdicts"  # in the LearnedStore
KEPT_CHILDREN = 1  # beside green tasks
MIN_SPREAD_CPUS = 1.5  # with a smaller quota, children would mostly get the event loop throttled
UNSEEN = (Cause.NEW, Cause.BEGINS_GREEN, Cause.RUNS_OTHER_TASKS)  # not worth listing until the name has run
# The maps by task name in ``inspect isolation --json``, and the field of TaskFacts that each has
RELEASED_MAPS = {
    "tasks": "reason",
    "hangs": "hangs_at",
    "typical_runs": "typical_run",
    **{key: key for key in ("outlook", "cpu_seconds", "wait_seconds", "child_runs", "refreshes")},
}


class Isolation:
    """The isolation of each task, in ``modes``. ``in_worker`` is False if every task runs in a child.

    ``settings`` are the worker's, with one slot per child if that is all it needs, so that it prefetches less.
    """

    def __init__(
        self,
        app: App,
        settings: Settings,
        baseline: Baseline,
        ledger: Ledger,
        restart: Callable[[], None],
        *,
        may_fork: bool,
    ) -> None:
        """Without ``may_fork``, all tasks run in the worker."""
        self.modes = isolation_modes(app) if may_fork else {}
        self.in_worker = set(self.modes.values()) != {PROCESS} or _has_batches(app)
        self.needs_server = bool(set(self.modes.values()) - {GREEN})
        self.server: ForkServer | None = None  # set by the controller
        self.pool_has_sessions = SharedFlag()  # written by the pool of Django's connections, and read by children
        self.database_times = SharedTimes()  # written and read by each process's RefusalGuard
        self._baseline = baseline
        self._starts_in_children = baseline.is_prefork and AUTO in self.modes.values()
        # Projects assign GPUs and ports by the index, so children get the ones that they would have in prefork.
        children_come_first = baseline.is_prefork and self.needs_server and settings.task.isolation != GREEN
        self.own_index = baseline.processes if children_come_first else 0
        self._has_child_per_slot = has_child_per_slot(settings, baseline)
        self._plan = plan_children(
            settings,
            baseline,
            cores=cpu_count(),
            uses_django=uses_django(),
            starts_in_children=self._starts_in_children,
        )
        if not self.in_worker and not has_fixed_concurrency(settings):
            slots = self._plan.most
            if isinstance(settings.worker.concurrency, AutoSlots) and settings.worker.children is None:
                slots = AutoSlots(slots)
            elif settings.worker.children is None:  # the threads pool has a smaller default
                slots = min(slots, settings.worker.concurrency)
            settings = replace(settings, worker=replace(settings.worker, concurrency=slots))
        self.settings = settings
        self._app = app
        self._ledger = ledger
        self._restart = restart
        self._gate: ChildGate | None = None
        self._refreshes: dict[str, str] | None = None  # by the task that writes; see ``advice``
        self._can_read_code = True  # see ``_check_readers``
        self.project = ProjectCode(getattr(task, "celery", task).__module__ for task in app.tasks.values())
        self._shared_state: SharedState | None = None  # ``make_gate`` sets this and the next two
        self._table: VerdictTable | None = None
        self.watch: WorkerWatch | None = None

    def make_gate(
        self,
        *,
        engine: Engine,
        pool: Pool,
        statistics: Statistics,
        timer: Timer,
        key: str,
        store: LearnedStore,
        send_event: Callable[[str, Mapping[str, Any]], object],
    ) -> ChildGate | None:
        """Create the gate, or return None if all tasks are green. Workers with one ``key`` share their files."""
        self._shared_state = SharedState(self.project, timer, self._on_conflict, self._move, self._is_cleared)
        if self.server is not None or self.settings.celery_pool is not None:
            self._check_readers()
        if self.server is None:
            return None
        from greenworker.isolation.children.pool import ChildPool
        from greenworker.isolation.children.process import ChildServices
        from greenworker.isolation.placement.state_watch import WorkerWatch
        from greenworker.scheduling.gates.child import ChildGate

        handoff, soft_limit_error = engine.handoff(self._app), engine.executor.soft_limit_error
        if self.settings.celery_pool is not None and self.settings.worker.watch_shared_state and self._can_read_code:
            self.watch = WorkerWatch(self.project, self._shared_state.report)
        self._table = self._load_table(key, store, self._shared_state)
        services = ChildServices(self.server, handoff, timer, soft_limit_error, send_event)
        self._gate = ChildGate(
            pool=ChildPool(services, self.own_index if self.in_worker else None, self._is_kept),
            placement=self._make_placement(self._table, self._shared_state, pool, timer),
            statistics=statistics,
            timer=timer,
            restart=self._restart,
            first_children=self._first_children,
        )
        return self._gate

    def _check_readers(self) -> None:
        """Stop relying on the readers of bytecode and frames if they do not understand this Python."""
        from greenworker.isolation.placement.self_check import check_readers

        failure = check_readers()
        if failure is None:
            return
        self._can_read_code = False
        self._refreshes = {}
        if self._starts_in_children:
            consequence = "Tasks with isolation = auto stay in child processes"
        else:
            consequence = "State that green tasks share may go unnoticed"
        logger.warning("%s. %s. Upgrade greenworker, or use an older Python", failure, consequence)

    def _first_verdict(self, name: str, mode: str) -> Verdict:
        if mode == AUTO and self._starts_in_children and not self._can_read_code:
            return Verdict(Cause.UNKNOWN_PYTHON)
        return first_verdict(self._app, name, mode)

    @cached_property
    def code(self) -> RunningCode:
        return RunningCode(self.project, code_version(self.project))

    def _load_table(self, key: str, store: LearnedStore, shared_state: SharedState) -> VerdictTable:
        from greenworker.isolation.placement.refreshes import find_refreshes
        from greenworker.isolation.placement.table import Project, VerdictTable

        worker = self.settings.worker
        tasks = {task.name: task for task in self._app.tasks.values()}
        refreshes = []
        versions = {}
        if self._starts_in_children and worker.watch_shared_state and self._can_read_code:
            found = find_refreshes(tasks, self.project)
            refreshes = [each for each in found if not is_cleared(each.expression, worker.shared_places)]
            versions = globals_versions(tasks, self.project)
        project = Project(
            self.code,
            refreshes,
            self._is_cleared,
            version_of=lambda name: task_version(tasks[name]),
            can_reach=CallGraph(tasks, self.project).can_reach,
            globals_versions=versions,
            may_grow=self._may_grow,
        )
        table = VerdictTable(
            {name: self._first_verdict(name, mode) for name, mode in self.modes.items() if mode != GREEN},
            Setup(self._baseline.is_prefork, can_examine=self.watch is not None),
            project,
            VerdictFile(state_directory(self.settings), key),
            shared_state.hazards,
            publish=partial(store.put, TOPIC),
        )
        table.load()
        if AUTO in self.modes.values():
            store.subscribe(TOPIC, table.adopt_stored)
        return table

    def _may_grow(self, name: str) -> bool:
        if has_fixed_concurrency(self.settings):
            return False
        return limits_of(self._app.tasks[name]).max_running is None

    @property
    def _profiles(self) -> Mapping[str, Profile]:
        return {} if self._table is None else self._table.profiles

    @property
    def has_green_tasks(self) -> bool:
        """Whether any task would run in the worker's own process at present."""
        has_green_name = GREEN in self.modes.values() or any(each.is_green for each in self._profiles.values())
        return has_green_name or self._table is None or _has_batches(self._app)

    def may_get_green_tasks(self) -> bool:
        """Decide whether to prepare this process for tasks. Call once, after the first children have started."""
        if self.has_green_tasks:
            return True
        if self._gate is None or AUTO not in self.modes.values():
            return False
        if self._starts_in_children and not self._can_read_code:
            return False
        holding = self._gate.init_holds
        if holding is None:  # it might hang here too
            self._bar_all(Cause.INIT_FAILED, "the first child did not start")
        elif holding:
            table = self._gate.placement.table
            table.setup = table.setup._replace(init_holds=holding)
        return holding == ""

    def on_init_failed(self, error: BaseException) -> None:
        """Keep a prefork project's tasks out of this process, since a receiver of worker_process_init has failed."""
        if self._gate is None or not self._starts_in_children:
            return
        self._gate.allows_extra = False  # the project may have no GPU or port for an index beyond prefork's
        logger.warning(
            "worker_process_init has raised %r in the worker's own process, whose index is %d. Tasks with isolation = "
            "auto stay in child processes. To let them go green, fix its receiver and restart the worker",
            error,
            self.own_index,
        )
        cause = Cause.UNKNOWN_INDEX if isinstance(error, LookupError) else Cause.INIT_FAILED
        self._bar_all(cause, type(error).__name__)

    def _bar_all(self, cause: Cause, detail: str) -> None:
        assert self._table is not None
        self._table.announce()
        for profile in self._profiles.values():
            self._table.propose(profile, cause, detail)
        self._table.unannounced.clear()  # an error has been logged, and a project may have hundreds of names

    def on_withheld(self, values: Sequence[str]) -> None:
        """Keep the names that use these thread-locals or context variables in children, if those have them."""
        if self._gate is not None and self._baseline.is_prefork:
            self._gate.placement.candidates.withheld = values
            self.code.add_startup_values(values)
            self._gate.placement.table.reconsider()

    def learned_verdicts(self) -> dict[str, Any]:
        """Return what this worker tells a new one."""
        return {} if self._table is None else self._table.rows()

    def adopt_verdicts(self, node: str, rows: Any) -> None:
        """Take over the ``learned_verdicts`` of another worker."""
        if self._table is not None:
            self._table.adopt(from_rows(rows), f"learned from {node}")
            self._table.announce()

    def watch_green_runs(self) -> None:
        """Start looking for state that the tasks in the worker share."""
        assert self._shared_state is not None
        self._shared_state.watch()
        if self.watch is not None:
            self.watch.start()

    def _on_conflict(self, request: Request, what: str) -> None:
        if self._table is not None and request.name in self._profiles:
            self._table.propose(self._profiles[request.name], Cause.SHARES, what)

    def _move(self, hazard: Hazard) -> bool:
        profile = self._profiles.get(hazard.task)
        if self._table is None or profile is None or not self._table.counts(hazard):
            return False
        self._table.propose(profile, Cause.SHARES, hazard.evidence, hazard)
        return not profile.is_green and self.modes[hazard.task] == AUTO

    def _is_cleared(self, hazard: Hazard) -> bool:
        worker = self.settings.worker
        is_watched = worker.watch_shared_state or hazard.expression.startswith(("os.environ", WORKING_DIRECTORY))
        return not is_watched or is_cleared(hazard.expression, worker.shared_places)

    def _first_children(self) -> int:
        if self._is_like_prefork:
            return max(1, self._kept_children())
        return int(self._baseline.is_prefork and self._has_child_per_slot and has_one_slot(self.settings))

    @property
    def _is_like_prefork(self) -> bool:
        """Whether all tasks run in children, whose number the flags mean as prefork's."""
        has_preforks_number = self._starts_in_children or (self._baseline.is_prefork and self._has_child_per_slot)
        return has_preforks_number and not self.has_green_tasks

    def _kept_children(self) -> int:
        """Return how many children outlast a lull, as in prefork: a new one's first task imports and connects."""
        if not self._baseline.is_prefork:
            return 0
        autoscale = self.settings.worker.autoscale
        in_prefork = self._baseline.processes if autoscale is None else autoscale.minimum
        if self._is_like_prefork:
            return in_prefork
        uses_children = any(each.starts and not each.is_green for each in self._profiles.values())
        if self.has_green_tasks and not uses_children:
            return 0
        return min(in_prefork, KEPT_CHILDREN)

    def _is_kept(self, child: ChildProcess) -> bool:
        """Return whether an idle child stays. Prometheus may scrape each of the processes that prefork would have."""
        if child.serves_port and child.index < self.own_index:
            return True
        if self._gate is None or self._gate.examiners.is_spent(child):
            return False
        return self.child_count() <= self._kept_children()

    def _make_placement(self, table: VerdictTable, shared_state: SharedState, pool: Pool, timer: Timer) -> Placement:
        from greenworker.isolation.placement.candidates import Candidates
        from greenworker.isolation.placement.evidence import Placement
        from greenworker.isolation.placement.leaks import LeakGuard
        from greenworker.isolation.placement.saturation import Saturation

        worker = self.settings.worker
        limits = self._limits(pool)
        leaks = saturation = None
        if (worker.max_memory_per_child or worker.max_tasks_per_child) and AUTO in self.modes.values():
            max_bytes = (worker.max_memory_per_child or 0) * 1024
            leaks = LeakGuard(table, max_bytes, _memory_budget(self.settings), self._restart)
        has_more_cores = cpu_limit() / (worker.processes or 1) >= MIN_SPREAD_CPUS
        backend = get_backend(worker.pool)
        if has_more_cores and AUTO in self.modes.values() and backend.green:
            cpus = limits.cpus or cpu_count()
            children = limits.baseline if limits.keeps_to_baseline else max(limits.baseline, cpus + 1)
            saturation = Saturation(table.profiles, children, cpus, time.monotonic())
        return Placement(
            limits=limits,
            table=table,
            candidates=Candidates(table, limits.baseline, shared_state.report, is_patched=backend.green),
            saturation=saturation,
            backend=backend,
            timer=timer,
            running=partial(self._ledger.at, Stage.RUNNING),
            locate=lambda request: project_line(locations(request)),
            leaks=leaks,
            watch_gevent_use=self.watch_gevent_use,
        )

    def _limits(self, pool: Pool) -> ChildLimits:
        from greenworker.isolation.children.limits import ChildLimits
        from greenworker.isolation.children.sizes import ChildSizes

        plan = self._plan
        allowance = None if plan.assured is None else self._allowance(plan.assured)

        def children() -> int:
            if allowance is not None:
                return allowance.children()
            return pool.size if plan.follows_slots else plan.most

        # A real project's child takes 50 MiB or more, and a host that ran prefork may not have that to spare.
        watches_sizes = self._baseline.is_prefork and plan.computing is not None
        sizes = ChildSizes(plan.baseline) if watches_sizes else None
        return ChildLimits(children, plan.computing, allowance, plan.baseline, sizes, plan.keeps_to_baseline)

    def _allowance(self, assured: int) -> ChildAllowance:
        memory = TreeMemory(os.getpid())
        budget = _memory_budget(self.settings)
        if self.settings.worker_name:  # all named workers share one budget
            memory = TreeMemory(os.getppid())
            budget = self.settings.worker.memory_budget or default_memory_budget()
        return ChildAllowance(assured, self._plan.most, budget, self.child_count, memory)

    def watch_gevent_use(self, notify: Callable[[], None]) -> None:
        """Call ``notify`` whenever the project's code uses gevent or eventlet in this process, if that matters."""
        if AUTO in self.modes.values():
            watch_direct_use(self.settings.worker.pool, self.project.task_modules, notify)

    def child_connections(self) -> int:
        """Return how many of ``database_connections`` the children take."""
        return min(self.child_count(), self._plan.shared_connections or self.child_count())

    def child_count(self) -> int:
        """Return the number of child processes."""
        return 0 if self._gate is None else self._gate.child_count()

    def children(self) -> Children:
        """Return the child processes."""
        if self._gate is None:
            return Children([], 0, 0, None)
        allowance = self._gate.placement.limits.allowance
        gate = self._gate.info()
        return Children(
            gate["children"], gate["busy"], gate["waiting"], None if allowance is None else allowance.fitting
        )

    def shared_state(self) -> list[StateFinding]:
        """Return the findings of the examination."""
        hazards = [] if self._shared_state is None else self._shared_state.hazards.all()
        return [
            StateFinding(
                task=each.task,
                expression=each.expression,
                text=each.text,
                fix=each.cure,
                is_firm=each.is_firm,
                needs_restart=each.needs_restart,
                is_isolated=self.modes.get(each.task) == PROCESS and has_own_isolation(self._app, each.task),
            )
            for each in hazards
        ]

    def tasks(self) -> dict[str, TaskFacts]:
        """Return the task names of which something is known: where each runs, and what has been found in it."""
        watched = Counter() if self.watch is None else self.watch.runs()
        shares: dict[str, dict[str, bool]] = defaultdict(dict)
        for each in self.shared_state():
            shares[each.task][each.expression] = each.is_firm
        refreshes = self._refreshes or {}
        listed = {name: each for name, each in self._profiles.items() if _is_worth_listing(each)}
        tasks = {}
        for name in dict.fromkeys([*listed, *watched, *shares, *refreshes]):
            facts = TaskFacts(watched_runs=watched[name], shares=shares[name], refreshes=refreshes.get(name))
            tasks[name] = self._with_verdict(facts, listed[name]) if name in listed else facts
        return tasks

    def _with_verdict(self, facts: TaskFacts, profile: Profile) -> TaskFacts:
        assert self._gate is not None
        candidates = self._gate.placement.candidates
        verdict = profile.verdict
        typical = profile.typical_run
        facts = replace(
            facts,
            place=verdict.place.value,
            cause=verdict.cause.value,
            place_reason=candidates.reason(profile),
            retry_at=verdict.retry_at,
            uses_gevent=verdict.cause is Cause.USES_GEVENT,
            hangs_at=None if profile.hang is None else profile.hang.line,
            watched_runs=0 if self.watch is None else (facts.watched_runs or 0) + profile.examination.passed,
            typical_run=[typical.cpu, typical.waited] if typical.cpu else None,
        )
        if profile.is_green:
            return facts
        runs = profile.in_children
        facts = replace(
            facts,
            in_children=True,
            reason=facts.place_reason,
            child_runs=runs.started,
            examined_runs=profile.examination.progress,
            computes=candidates.computes(profile),
        )
        if not runs.cpu:
            return facts
        outlook = candidates.outlook(profile).value if self.modes[profile.name] == PROCESS else None
        return replace(facts, cpu_seconds=round(runs.cpu, 4), wait_seconds=round(runs.waited, 4), outlook=outlook)

    def info(self) -> dict[str, Any]:
        """Return the same as the methods above, in the released format of ``inspect isolation --json``."""
        children = self.children()
        tasks = self.tasks()
        by_field = {
            key: {name: getattr(task, field) for name, task in tasks.items() if getattr(task, field) is not None}
            for key, field in RELEASED_MAPS.items()
        }
        placed = {name: task for name, task in tasks.items() if task.place is not None}
        return {
            **by_field,
            **self._child_numbers(),
            "children": children.pids,
            "busy": children.busy,
            "waiting": children.waiting,
            "fitting_children": children.fitting,
            "computing": [name for name, task in tasks.items() if task.computes],
            "use_gevent": [name for name, task in tasks.items() if task.uses_gevent],
            "examined_runs": {name: task.examined_runs for name, task in tasks.items() if task.in_children},
            "watched_runs": {name: task.watched_runs for name, task in tasks.items() if task.watched_runs},
            "verdicts": {
                name: self._profiles[name].verdict.describe() | {"reason": task.place_reason}
                for name, task in placed.items()
            },
            "shared_state": [asdict(each) for each in self.shared_state()],
        }

    def _child_numbers(self) -> dict[str, int]:
        """Return how many children there may be. Beyond ``usual_children``, they are for names that have none."""
        if self._gate is None:
            return {"max_children": 0, "usual_children": 0}
        limits = self._gate.placement.limits
        total = limits.children() if limits.allowance is None else limits.allowance.final
        total = min(total, self.settings.worker.slots.maximum) if limits.cpus is not None else total
        if not limits.keeps_to_baseline or PROCESS in self.modes.values():
            return {"max_children": total, "usual_children": total}
        return {
            "max_children": min(total, limits.baseline + self._gate.extra_children),
            "usual_children": min(total, limits.baseline),
        }

    def check_children(self) -> None:
        """Raise GreenworkerError if all tasks run in children, and none can start."""
        if self._gate is not None and not self.has_green_tasks:
            try:
                self._gate.start_children(1)
            except OSError as exc:
                raise GreenworkerError(f"all its tasks need a child process, but none can start: {exc}") from exc

    def advice(self, task: str) -> str:
        """Return a sentence for the warning that ``task`` has blocked the event loop, or "" if there is no advice."""
        profile = self._profiles.get(task)
        if profile is not None and profile.verdict.cause is Cause.USES_GEVENT:
            return ". It stays in the worker because it uses gevent or eventlet; isolation = process overrules that"
        if self.modes.get(task) != GREEN:
            return ""
        if self._refreshes is None:  # only now, because it reads the code of all tasks
            from greenworker.isolation.placement.refreshes import find_refreshes

            found = find_refreshes({each.name: each for each in self._app.tasks.values()}, self.project)
            self._refreshes = {each.writer: each.text for each in found}
        if task in self._refreshes:
            return f". {self._refreshes[task]}, so keep it in the worker, and split its work into shorter steps"
        return (
            ". Unless it fills a cache in memory for other tasks, run it in a child process: set isolation = process "
            "(or auto) in its options or in [task PATTERN]"
        )

    def describe(self) -> str | None:
        """Describe the children for the startup banner, if there can be any."""
        if self.server is None:
            return None
        counts = Counter(self.modes.values())
        automatic = "tasks that have not moved to green threads" if self._starts_in_children else "tasks that block"
        uses = {PROCESS: "tasks with isolation = process", AUTO: f"{automatic} (isolation = auto)"}
        tasks = ", and ".join(text for mode, text in uses.items() if counts[mode]) if self.in_worker else "all tasks"
        numbers = self._child_numbers()
        text = f"up to {numbers['usual_children']} process(es), for {tasks}"
        if numbers["max_children"] > numbers["usual_children"]:
            text += f"; up to {numbers['max_children']} if tasks with other names would have to wait"
        return text


def _is_worth_listing(profile: Profile) -> bool:
    if profile.starts:
        return True
    return profile.verdict.cause not in UNSEEN and not profile.name.startswith("celery.")


def _has_batches(app: App) -> bool:
    """Return whether a task uses celery-batches, whose batches always run in the worker."""
    return any(hasattr(getattr(task, "celery", None), "flush_every") for task in app.tasks.values())


def _memory_budget(settings: Settings) -> int:
    """Return this process's share of the budget."""
    return max(1, (settings.worker.memory_budget or default_memory_budget()) // (settings.worker.processes or 1))
