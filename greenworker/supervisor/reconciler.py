"""Keeps the table: enters what the processes do and what the operator wants, and carries out the ``plan``. The rules:

* A reload only changes which generation is wanted.
* An exit counts only against the generation of its process.
* All I/O is in ``Child``, and times are arguments, so tests/unit/supervisor/test_simulation.py needs no processes.
"""

from __future__ import annotations

import contextlib
import logging
import signal
from collections.abc import Callable
from datetime import UTC, datetime

from greenworker.base.units import format_duration
from greenworker.errors import EXIT_OK, EXIT_PUT_BACK
from greenworker.service.ipc import ACTIVATE, REPLACED, WORKER_EXITED
from greenworker.supervisor.child import Child, TemplateError
from greenworker.supervisor.plan import Action, Change, Commit, Start, next_step, postponers, predecessors
from greenworker.supervisor.table import Backoff, Generation, Position, Role, State, Table

logger = logging.getLogger(__name__)

STABLE_AFTER = 60.0  # seconds; a worker that exits sooner may be in a crash loop
MAX_RESTART_DELAY = 30.0  # seconds of backoff in a crash loop


class Reconciler:
    """Only the supervisor's loop may call this.

    ``launch`` starts a process, from a template if one is given, or raises OSError. ``is_alone`` means that the
    supervisor exists only to serve HTTP: its single worker logs for itself, and its exit code becomes ours.
    """

    def __init__(self, first: Generation, launch: Callable[[Child, Child | None], None], *, is_alone: bool) -> None:
        self.table = Table[Child](first, first)
        self.exit_code = EXIT_OK
        self.exits: dict[Position, tuple[int, str]] = {}  # how many processes have exited, and how the last one did
        self.started: set[Position] = set()  # those in which a process has consumed
        self.failed: Generation | None = None  # the latest generation, if its reload has failed
        self._launch = launch
        self._is_alone = is_alone
        self._postponed: Generation | None = None  # the one for which that was logged

    # --- what is wanted ---------------------------------------------------------------------------------------------

    def reload(self, generation: Generation) -> None:
        table = self.table
        instead = "" if table.wanted is table.current else f" instead of generation {table.wanted.number}"
        logger.warning("Reloading: starting generation %d%s", generation.number, instead)
        if dropped := ", ".join(sorted(table.current.queues() - generation.queues())):
            logger.warning("The settings of generation %d no longer name these queues: %s", generation.number, dropped)
        table.wanted = generation
        self.failed = None

    def stop(self, signum: signal.Signals, now: float) -> None:
        """Stop the service. Each call signals the workers again, because a second signal may hasten their shutdown."""
        self.table.stop_signal = signum
        self.table.wanted = self.table.current
        self.table.entries = tuple(each for each in self.table.entries if not each.is_orphan)
        for child in self.table.entries:
            self._change(Action.STOP, child, now)

    def _on_remote_shutdown(self, child: Child, now: float) -> None:
        table, worker = self.table, child.position.worker
        if table.stop_signal is not None or (child.stopping and not child.report.broadcast_shutdown):
            return
        if child.report.broadcast_shutdown or {worker} in (set(table.current.workers), set(table.wanted.workers)):
            if not self._is_alone:
                logger.warning("The %s was shut down by remote control; stopping the others", child)
            self.stop(signal.SIGTERM, now)
            return
        logger.warning("Worker %s was shut down by remote control; a reload starts it again", worker)
        for generation in table.current, table.wanted:
            generation.workers = {name: own for name, own in generation.workers.items() if name != worker}
        for each in table.entries:
            if each.position.worker == worker and each.role is Role.WORKER:
                self._change(Action.STOP, each, now)

    # --- what the processes do --------------------------------------------------------------------------------------

    def observe(self, child: Child, now: float) -> None:
        """Enter what has been read from a process."""
        if child.has_declined and child.role is not Role.WORKER:
            self._on_declined(child)
        if child.report.remote_shutdown:
            self._on_remote_shutdown(child, now)
        is_ready = child.report.ready or child.can_fork
        if is_ready and child.stopping and not child.has_started:
            child.stop(signal.SIGTERM)  # again, because a handler that the import installed may have swallowed it
        child.has_started |= is_ready
        if child.stopping or child.state is State.KILLED:
            return
        if child.state is State.ACTIVE and not child.report.standby:  # it is on standby again after an exec
            return
        if not is_ready:
            child.state = State.STARTING
        elif not child.report.standby:
            child.state = State.ACTIVE
            self._on_active(child)
        elif child.state is not State.ACTIVATING:
            child.state = State.STANDBY

    def _on_declined(self, child: Child) -> None:
        templates = child.generation.templates
        if child.role is Role.IMPORT_TEMPLATE:  # it would decline the other role too
            templates[child.position.worker] = []
        for worker in filter(child.serves, templates):
            templates[worker] = [role for role in templates[worker] if role is not child.role]
        child.role = Role.WORKER

    def _on_active(self, child: Child) -> None:
        generation = child.generation
        if child.role is not Role.WORKER:
            logger.info("Preloaded the project; generation %d is forked from %s", generation.number, child)
            return
        self.started.add(child.position)
        generation.recycles[child.position] = Backoff()
        if not self._is_alone:
            logger.info("The %s runs generation %d as %s", child, generation.number, child.report.name)

    def on_exit(self, child: Child, code: int, now: float) -> None:
        table = self.table
        table.entries = tuple(each for each in table.entries if each is not child)
        if child.role is Role.WORKER and not child.is_orphan:
            count, _ = self.exits.get(child.position, (0, ""))
            self.exits[child.position] = count + 1, f"{describe_exit(code)}, {datetime.now(UTC):%Y-%m-%d %H:%M:%S} UTC"
        for other in table.entries:
            other.notify(WORKER_EXITED)
        if table.stop_signal is not None:
            if code == EXIT_PUT_BACK or (self._is_alone and code > 0):
                self.exit_code = self.exit_code or code
        elif child.stopping or not table.is_wanted(child):
            if child.has_started and code not in (EXIT_OK, EXIT_PUT_BACK):
                logger.warning("The old %s exited (%s)", child, describe_exit(code))
        elif code > 0 and not child.has_started and table.wanted is table.current and self._is_first_start(child):
            if not self._is_alone:
                logger.error("The %s failed to start (%s); stopping all workers", child, describe_exit(code))
            self.exit_code = code
            self.stop(signal.SIGTERM, now)
        else:
            self._on_failure(child, f"The {child} exited ({describe_exit(code)})", now)

    def _is_first_start(self, child: Child) -> bool:
        return child.generation.number == 1 and child.position not in self.started

    def _on_failure(self, child: Child, problem: str, now: float) -> None:
        table, generation, position = self.table, child.generation, child.position
        others = [each for each in table.at(position) if each.generation is generation and not each.stopping]
        if generation is not table.current:
            table.wanted = table.current
            self.failed = generation
            message = "%s, so generation %d has failed to start; keeping the old workers, of generation %d"
            logger.error(message, problem, generation.number, table.current.number)
        elif not child.holds_position:
            logger.warning("%s; the next worker imports the project as it is installed then", problem)
        elif others and not child.needs_recycle:
            failures = generation.recycles[position].failures + 1
            generation.recycles[position] = Backoff(failures, now + _delay(failures))
            logger.error("%s during start-up; keeping the old %s", problem, others[0])
        else:
            failures = 0 if now - child.started_at > STABLE_AFTER else generation.restarts[position].failures + 1
            delay = 0.0 if failures < 2 else _delay(failures - 2)
            generation.restarts[position] = Backoff(failures, now + delay)
            when = f"in {format_duration(delay)} ({failures} consecutive crashes)" if delay else "now"
            logger.error("%s. Restarting %s", problem, when)

    # --- carrying out the plan --------------------------------------------------------------------------------------

    def reconcile(self, now: float) -> None:
        """Take all the steps that are possible now."""
        table = self.table
        while (step := next_step(table, now)) is not None:
            match step:
                case Start():
                    self._start(step, now)
                case Change(action, child):
                    self._change(action, child, now)
                case Commit(generation):
                    message = "Reloaded: generation %d is ready, and takes over from generation %d"
                    logger.warning(message, generation.number, table.current.number)
                    table.current = generation
        draining = [] if table.wanted in (table.current, self._postponed) else postponers(table)
        if any(each.report.running for each in draining):
            self._postponed = table.wanted
            logger.warning("The reload %s", describe_postponement(draining))

    def _start(self, step: Start[Child], now: float) -> None:
        child = Child(step.role, step.generation, step.position, started_at=now, changed_at=now, reported_at=now)
        holders = self.table.at(step.position)
        if holders:
            child.inherited_name = holders[-1].report.name or holders[-1].inherited_name
            child.mailbox = min(set(range(len(holders) + 1)) - {each.mailbox for each in holders})
        try:
            self._launch(child, step.template)
        except TemplateError:
            assert step.template is not None
            self._change(Action.KILL, step.template, now)
        except OSError as exc:
            self._on_failure(child, f"Cannot start a worker process ({exc})", now)
        else:
            self.table.entries += (child,)

    def _change(self, action: Action, child: Child, now: float) -> None:
        match action:
            case Action.ACTIVATE:
                child.notify(ACTIVATE, predecessors=[each.pid for each in predecessors(child, self.table)])
            case Action.RETIRE:
                self._retire(child)
            case Action.STOP:
                child.stop(self.table.stop_signal or signal.SIGTERM)
            case Action.KILL:
                waited = format_duration(round(now - child.changed_at))
                problem = "does not reply" if child.has_started else f"is neither ready nor gone after {waited}"
                logger.error("The %s %s; killing it", child, problem)
                child.send_signal(signal.SIGKILL)
        child.state = action.value
        child.changed_at = now

    def _retire(self, child: Child) -> None:
        table = self.table
        others = [each for each in table.at(child.position) if each.generation is table.current and each is not child]
        if successor := next((each for each in others if each.state is State.ACTIVE), None):
            logger.info("The %s has replaced %s, which will exit when its tasks finish", successor, child)
            table.current.restarts[child.position] = Backoff()
        else:
            logger.info("The %s of generation %d will exit when its tasks finish", child, child.generation.number)
        is_renamed = successor is not None and successor.report.name != child.report.name
        if child.position in table.current.positions() and not is_renamed:
            child.notify(REPLACED)
        child.send_signal(signal.SIGTSTP)


def _delay(exponent: int) -> float:
    """Return the restart delay in seconds. The power is an integer, because a float overflows in a long crash loop."""
    return float(min(MAX_RESTART_DELAY, 2**exponent))


def describe_postponement(draining: list[Child]) -> str:
    processes = ", ".join(f"{child} ({child.report.running} running)" for child in draining)
    return f"is postponed until an older process has finished its tasks: {processes}"


def describe_exit(code: int) -> str:
    """Describe the exit code of a process, which is negative for a signal."""
    if code >= 0:
        return f"exit code {code}"
    with contextlib.suppress(ValueError):
        return f"by {signal.Signals(-code).name}"
    return f"by signal {-code}"
