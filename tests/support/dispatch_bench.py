"""A test bench for the dispatcher. The test decides when jobs run and when time advances."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.broker.task_stores import StartLog
from greenworker.execution.dispatch import Dispatcher
from greenworker.execution.executor import TaskExecutor
from greenworker.execution.ledger import Ledger
from greenworker.execution.middleware import HookLists, Middleware
from greenworker.execution.outcome import Outcome, Succeeded
from greenworker.execution.request import Move, Request
from greenworker.execution.revocations import Revocations
from greenworker.execution.running import RunningTasks
from greenworker.limits.rate_limits import RateLimits, SharedRate
from greenworker.middleware.poison import PoisonDetector
from greenworker.pool.base import CAPABILITIES, PoolClosedError
from tests.support.clocks import FakeClock, FakeTimer
from tests.support.execution import RecordingSource, in_force, make_app, make_executor, make_request


class HeldRun:
    """A run that the test starts."""

    def __init__(self, job: Any, subject: Any) -> None:
        self.job = job
        self.subject = subject
        self.begun = self.over = False
        self.cancelled = False
        self.thrown: list[BaseException] = []
        self.interrupted: BaseException | None = None

    @property
    def ended(self) -> bool:
        return self.begun and self.over

    def cancel(self) -> bool:
        self.cancelled = not self.begun
        return self.cancelled

    def throw(self, exc: BaseException, before: object = None) -> bool:
        self.thrown.append(exc)
        return True


class HeldPool:
    """A pool that queues jobs until the test runs them."""

    def __init__(self) -> None:
        self.runs: deque[HeldRun] = deque()
        self.given_up: list[HeldRun] = []
        self.open = True
        self.capabilities = CAPABILITIES["gevent"]

    def submit(self, job: Any, subject: Any = None, **options: Any) -> HeldRun:
        if not self.open:
            raise PoolClosedError("closed")
        run = HeldRun(job, subject)
        self.runs.append(run)
        return run

    def abandon(self, run: HeldRun) -> bool:
        self.given_up.append(run)
        return True

    def run_one(self) -> None:
        run = self.runs.popleft()
        run.begun = True
        run.job(run)
        run.over = True


class Limits(Middleware):
    """Fake middleware for a cluster-wide limit, which defers every request while ``full`` is set.

    ``outcomes`` records the outcomes that were settled, and ``gone`` the requests that left the worker.
    """

    def __init__(self) -> None:
        self.outcomes: list[Outcome] = []
        self.gone: list[Request] = []
        self.full = False

    def may_start(self, request: Request) -> bool:
        if self.full:
            request.move(Move.SETTLE)
        return not self.full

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
        self.rates = RateLimits(self.clock, self.make_rate)
        self.limits = Limits()
        self.settled: list[Outcome] = []
        self.parked: list[Outgoing] = []
        self.queues: dict[str, QueueSpec] = {}
        self.calls: deque[Callable[[], None]] = deque()
        crashes = [] if starts is None else [PoisonDetector(starts, self.timer, 3, self._resume)]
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
        )
        self.outcome = lambda request: Succeeded(None)
        self.running = RunningTasks(self.ledger, self.pool, self)  # type: ignore[arg-type]
        self.dispatcher = Dispatcher(
            pool=self.pool,  # type: ignore[arg-type]
            executor=self.executor,
            running=self.running,
            settler=self,  # type: ignore[arg-type]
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
            queues=self.queues,
        )

    def _resume(self, request: Request) -> None:
        self.dispatcher.resume(request)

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

    def move_request(self, request: Request, outgoing: Outgoing) -> None:
        self.parked.append(outgoing)
        self.ledger.remove(request)

    def make_rate(self, name: str, rate: float) -> SharedRate:
        """Create a cluster-wide rate limit whose store never responds."""
        calls: Any = SimpleNamespace(call=lambda job: None)
        self.rate = SharedRate(name, rate, calls=calls, timer=self.timer, clock=self.clock, call_soon=self.calls.append)
        return self.rate

    # Actions for tests
    def receive(self, **fields: Any) -> Request:
        request = make_request(app=self.app, source=self.source, **fields)
        request.received_at = self.clock.monotonic()
        self.ledger.add(request)
        self.dispatcher.admit(request)
        return request

    def later(self, seconds: float) -> Any:
        return self.clock.utcnow() + timedelta(seconds=seconds)

    def advance(self, seconds: float) -> None:
        self.clock.advance(seconds)
        self.timer.run_due()
        while self.calls:
            self.calls.popleft()()
