"""A test bench for the dispatcher. The test decides when jobs run and when time advances."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.limits.store import SideQueue
from greenworker.broker.limits.task_rates import RateLimits
from greenworker.broker.publisher import Outgoing
from greenworker.broker.task_stores import StartLog
from greenworker.execution.executor import TaskExecutor
from greenworker.execution.ledger import Ledger
from greenworker.execution.middleware.base import HookLists, Middleware
from greenworker.execution.outcome import Outcome, Succeeded
from greenworker.execution.request import Move, Request
from greenworker.execution.revocations import Revocations
from greenworker.execution.running import RunningTasks
from greenworker.execution.scheduling.dispatch import Dispatcher
from greenworker.execution.scheduling.gates.base import Answer, Divert, Gate
from greenworker.execution.scheduling.gates.quarantine import PoisonDetector
from greenworker.execution.scheduling.gates.rate import RateGate
from greenworker.execution.scheduling.pacer import CHECK_INTERVAL, Batch, Pacer
from greenworker.execution.scheduling.queue import QueueOrder
from greenworker.execution.scheduling.scheduler import Scheduler
from greenworker.execution.scheduling.side_queues.queues import SideQueues
from greenworker.execution.scheduling.stats import Statistics, TaskStats
from greenworker.pool.base import CAPABILITIES, RunState
from greenworker.pool.slots import JobRun
from greenworker.settings import Settings
from tests.support.clocks import FakeClock, FakeTimer
from tests.support.execution.fakes import RecordingSource, in_force, make_app, make_executor, make_request


class HeldPool:
    """A pool that queues jobs until the test runs them. ``thrown`` has the exceptions that were sent to each."""

    free_slots = 100

    def __init__(self) -> None:
        self.runs: deque[JobRun] = deque()
        self.given_up: list[JobRun] = []
        self.thrown: list[JobRun] = []
        self.is_open = True
        self.pending = 0
        self.capabilities = CAPABILITIES["gevent"]

    def submit_run(self, run: JobRun) -> None:
        self.runs.append(run)

    def cancel_run(self, run: JobRun) -> bool:
        is_waiting = run in self.runs
        if is_waiting:
            self.runs.remove(run)
        return is_waiting

    def abandon(self, run: JobRun) -> bool:
        self.given_up.append(run)
        return True

    def run_one(self) -> None:
        run = self.runs.popleft()
        run.state = RunState.RUNNING
        run.handle = SimpleNamespace(throw=lambda exc, admit: self.thrown.append(run) or True)
        run.job(run)
        run.state = RunState.ENDED
        run.on_end(run)


def make_scheduler(
    pool: Any, executor: TaskExecutor, timer: Any, clock: Any, call_soon: Any, *gates: Gate, divert=None
):
    """Return a scheduler that is not paced."""
    return Scheduler(
        pool=pool,
        perform=executor.perform,
        gates=gates,
        statistics=Statistics(clock, is_green=False),
        order=QueueOrder(),
        make_pacer=Pacer,
        reason_to_skip=executor.reason_to_skip,
        divert=divert,
        timer=timer,
        clock=clock,
        call_soon=call_soon,
        lock=threading.RLock(),
    )


class IdleMover:
    """For a fake settler, which moves messages itself. Set ``refuses`` to make that fail."""

    refuses = is_busy = is_blocked = False
    stuck = pending = 0

    def accepts(self, queue: str) -> bool:
        return not self.refuses

    def check(self) -> None:
        pass


def make_side_queues(moves: Any, timer: Any, clock: Any, call_soon: Any, *, consumer: Any = None, **others: Any):
    """Return the side queues of a worker that consumes ``celery``. ``others`` override the remaining arguments."""
    defaults = {"settings": Settings(), "queues": {"celery": QueueSpec("celery")}, "mover": IdleMover(), "ledger": None}
    return SideQueues(
        moves=moves, consumer=lambda: consumer, timer=timer, clock=clock, call_soon=call_soon, **defaults | others
    )


class Limits(Gate, Middleware):
    """A fake cluster-wide limit, which diverts every request while ``full`` is set.

    ``outcomes`` records the outcomes that were settled, and ``gone`` the requests that left the worker.
    """

    def __init__(self) -> None:
        self.outcomes: list[Outcome] = []
        self.gone: list[Request] = []
        self.full = False

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        return Divert(SideQueue("celery", "tests.add", "key")) if self.full else None

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        assert request.delivery.settled is None, "a client that sees the result may send a duplicate"
        self.outcomes.append(outcome)

    def on_release(self, request: Request) -> None:
        self.gone.append(request)


class Bodies(TaskExecutor):
    """An executor that takes the outcome from the bench instead of running the task."""

    outcome: Callable[[Request], Outcome]

    def execute(self, request: Request, run: Any, hooks: HookLists) -> Outcome:
        for began in hooks.before_run:
            began(request)
        return self.outcome(request)


class DispatcherBench:
    """A real dispatcher and executor, with a fake pool. The bench itself acts as a recording settler."""

    def __init__(
        self,
        *,
        deferred_limit: int = 2,
        deferred_bytes: int = 1_000_000,
        can_park: bool = True,
        starts: StartLog | None = None,
    ) -> None:
        self.app = make_app()
        self.clock = FakeClock()
        self.timer = FakeTimer(self.clock)
        self.pool = HeldPool()
        self.source = RecordingSource()
        self.ledger = Ledger()
        self.rates = RateLimits()
        self.limits = Limits()
        self.settled: list[Outcome] = []
        self.parked: list[Outgoing] = []
        self.queues: dict[str, QueueSpec] = {}
        self.calls: deque[Callable[[], None]] = deque()
        crashes = (
            []
            if starts is None
            else [PoisonDetector(starts, self.timer, 3, self._resume, run_in_slot=self.calls.append)]
        )
        self.middleware = in_force(*crashes, self.limits)
        revocations = Revocations()
        self.executor = make_executor(
            Bodies,
            timer=self.timer,
            clock=self.clock,
            middleware=self.middleware,
            settler=self,
            ledger=self.ledger,
            revocations=revocations,
            postpone=self._postpone,
        )
        self.outcome = lambda request: Succeeded(None)
        self.running = RunningTasks(self.ledger, self.pool, self)  # type: ignore[arg-type]
        self.scheduler = make_scheduler(
            *(self.pool, self.executor, self.timer, self.clock, self.calls.append),
            *(*crashes, self.limits, RateGate(self.rates)),
            divert=self._divert,
        )
        self.dispatcher = Dispatcher(
            scheduler=self.scheduler,
            pool=self.pool,  # type: ignore[arg-type]
            executor=self.executor,
            running=self.running,
            side_queues=make_side_queues(self, self.timer, self.clock, self.calls.append, queues=self.queues),
            ledger=self.ledger,
            revocations=revocations,
            rates=self.rates,
            middleware=self.middleware,
            timer=self.timer,
            clock=self.clock,
            call_soon=self.calls.append,
            deferred_limit=deferred_limit,
            deferred_bytes=deferred_bytes,
            can_park=can_park,
        )

    def _postpone(self, request: Request) -> None:
        self.dispatcher.postpone(request)

    def _divert(self, request: Request, answer: Divert) -> None:
        self.dispatcher.divert(request, answer)

    def _resume(self, request: Request) -> None:
        self.scheduler.resume(request)

    @property
    def outcome(self) -> Callable[[Request], Outcome]:
        """The function that gives the outcome of each task."""
        return self.executor.outcome  # type: ignore[attr-defined, no-any-return]

    @outcome.setter
    def outcome(self, outcome: Callable[[Request], Outcome]) -> None:
        self.executor.outcome = outcome  # type: ignore[attr-defined]

    # The settler's interface
    def settle(self, request: Request, outcome: Outcome) -> None:
        for settling in self.middleware.returned.on_outcome:
            settling(request, outcome)
        self.settled.append(outcome)
        request.delivery.ack()
        request.move(Move.SETTLE)
        self.ledger.remove(request)

    def move_request(self, request: Request, outgoing: Outgoing, mover: object, done: object) -> None:
        self.parked.append(outgoing)
        self.ledger.remove(request)

    # Actions for tests
    def receive(self, **fields: Any) -> Request:
        request = make_request(app=self.app, source=self.source, **fields)
        request.received_at = self.clock.monotonic()
        self.ledger.add(request)
        self.dispatcher.admit(request)
        return request

    def later(self, seconds: float) -> Any:
        return self.clock.utcnow() + timedelta(seconds=seconds)

    def find_rate_backlog(self) -> None:
        """Let half a second pass, in which the scheduler learns that tasks wait for their rate, and review them."""
        for _ in range(10):
            self.advance(CHECK_INTERVAL)
        self.dispatcher.park_rate_backlogs()

    def advance(self, seconds: float) -> None:
        self.clock.advance(seconds)
        self.timer.run_due()
        while self.calls:
            self.calls.popleft()()
