"""Ledger, settler, dispatcher and replacer under sequences of faults: no task is lost, and none runs twice.

The worker is its queue's only consumer, so whatever it held at a disconnect is redelivered to it. Slots and the
replacer are greenlets that the sequence can suspend midway for any number of steps.
"""

from __future__ import annotations

import dataclasses
import itertools
import random
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from datetime import timedelta
from typing import Any

import greenlet
import pytest

from greenworker.broker.delivery import Delivery, Envelope, Settlement
from greenworker.broker.limits.keyed import KeyedLimit
from greenworker.broker.limits.notation import parse_max_running
from greenworker.broker.limits.store import SideQueue
from greenworker.broker.limits.task_rates import RateLimits
from greenworker.broker.mover import Mover
from greenworker.broker.publisher import Outgoing, Replacement, publish_then_ack
from greenworker.broker.replacer import Replacer
from greenworker.consumer.handlers import make_strategy
from greenworker.consumer.strategy import Intake, TaskServices
from greenworker.errors import RefusedError, Retry
from greenworker.execution.executor import TaskExecutor
from greenworker.execution.outcome import Outcome, Rejected, Retried, Succeeded
from greenworker.execution.request import Request
from greenworker.execution.revocations import Revocations
from greenworker.execution.scheduling.dispatch import Dispatcher
from greenworker.execution.scheduling.gates.max_running import MaxRunningLimiter
from greenworker.protocol.message import TaskMessage, encode_task
from tests.support.clocks import FakeClock, FakeTimer
from tests.support.execution.fakes import make_executor
from tests.support.execution.settling import SettlerBench
from tests.support.scheduling.dispatch_bench import HeldPool, make_scheduler, make_side_queues

QUEUE = "celery"
LATE, EARLY = "tests.add", "tests.early"
NOBODY: Any = None
SEQUENCES, STEPS = 300, 60
OUTCOMES = [Succeeded(None), Retried(Retry(when=1.0), ""), Rejected("", requeue=True)]


def pause() -> None:
    """Suspend this greenlet until the sequence resumes it."""
    greenlet.getcurrent().parent.switch()


@dataclasses.dataclass(frozen=True, eq=False)
class Message:
    envelope: Envelope
    routing_key: str
    due_at: float
    redelivered: bool = False


class Connection:
    """Settlements after a disconnect are lost, and the worker only notices later (``closed``)."""

    def __init__(self) -> None:
        self.closed = self.broken = False
        self.outbox: list[tuple[Any, Settlement]] = []

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        if not self.closed:
            self.outbox.append((delivery.tag, settlement))


class Broker:
    """Also fakes the publisher. With ``in_one_step``, it publishes a replacement and acks atomically, as Redis does."""

    def __init__(self, clock: FakeClock, in_one_step: bool) -> None:
        self.ready: deque[Message] = deque()
        self.unacked: dict[Any, Message] = {}
        self.refuses_moves = False
        self._tags = itertools.count(1)
        self._clock = clock
        self._in_one_step = in_one_step

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        for each in messages:
            key = f"0.1.{each.routing_key}" if each.delay else each.routing_key
            self.ready.append(Message(each.envelope, key, self._clock.monotonic() + each.delay))

    def replace(self, replacements: list[Replacement], timeout: float | None = None) -> None:
        pause()
        if self.refuses_moves and replacements[0].parks:
            raise RefusedError("no permission")
        if not self._in_one_step:
            publish_then_ack(self.publish, replacements, timeout)
            return
        for each in replacements:
            if each.delivery.settled is Settlement.ACK:
                self.publish([each.outgoing])
            elif self.unacked.pop(each.delivery.tag, None) is not None:
                self.publish([each.outgoing])
                each.delivery.settled = Settlement.REPLACED

    def deliver(self, connection: Connection) -> Delivery | None:
        """Deliver the next message that is due."""
        message = next((each for each in self.ready if each.due_at <= self._clock.monotonic()), None)
        if message is None:
            return None
        self.ready.remove(message)
        tag = next(self._tags)
        self.unacked[tag] = message
        delivery = Delivery(tag, QUEUE, message.envelope, "", message.routing_key, message.redelivered, connection)
        delivery.fetched_from = message.routing_key if ".side." in message.routing_key else ""
        return delivery

    def hear(self, connection: Connection) -> None:
        """Apply the settlements that were written."""
        for tag, settlement in connection.outbox:
            if settlement is Settlement.ACK:
                self.unacked.pop(tag, None)
            else:
                self._take_back(tag)
        connection.outbox.clear()

    def lose(self) -> None:
        """Handle the loss of the consumer."""
        for tag in sorted(self.unacked, reverse=True):
            self._take_back(tag)

    def _take_back(self, tag: Any) -> None:
        self.ready.appendleft(dataclasses.replace(self.unacked.pop(tag), redelivered=True))


class Line:
    """Fakes the replacer's thread, which only runs when the sequence says so."""

    def __init__(self) -> None:
        self.waiting: list[Any] = []

    def put(self, entry: Any) -> None:
        self.waiting.append(entry)

    def take(self) -> list[Any]:
        taken, self.waiting = self.waiting[:2], self.waiting[2:]
        return taken


class Bodies(TaskExecutor):
    """A body ends when the sequence says so, with an outcome that it chooses."""

    sequence: Sequence

    def execute(self, request: Request, run: Any, hooks: Any) -> Outcome:
        pause()
        return self.sequence.outcome_of(request)


class Sequence:
    """One worker and its broker. ``steps`` are those taken so far.

    ``bodies`` are the suspended tasks, and ``publishing`` is the replacer, suspended in the middle of a batch.
    """

    def __init__(self, seed: int, in_one_step: bool) -> None:
        self.random = random.Random(seed)
        self.steps: list[str] = []
        self.clock = FakeClock()
        self.timer = FakeTimer(self.clock)
        self.broker = Broker(self.clock, in_one_step)
        self.replacer = Replacer(self.broker)  # type: ignore[arg-type]
        self.line = self.replacer._thread = Line()  # type: ignore[assignment]
        self.mover = Mover(self.broker, has_alarms=False)  # type: ignore[arg-type]
        self.moves = self.mover._thread = Line()  # type: ignore[assignment]
        self.bench = SettlerBench(self.replacer, self.clock)
        self.bench.app.task(name=EARLY, acks_late=False)(lambda: None)
        self.connection = Connection()
        self.slots = HeldPool()
        self.bodies: list[greenlet.greenlet] = []
        self.publishing: greenlet.greenlet | None = None
        self.calls: deque[Callable[[], None]] = deque()
        self.sent: list[str] = []
        self.succeeded: Counter[str] = Counter()
        self.outcomes: list[Outcome] = OUTCOMES
        self.side_queues = make_side_queues(
            self.bench.settler.moves,
            self.timer,
            self.clock,
            self.calls.append,
            consumer=self,
            mover=self.mover,
            ledger=self.bench.ledger,
        )
        self.places = self._full_places()
        revocations = Revocations()
        executor = make_executor(
            Bodies,
            timer=self.timer,
            clock=self.clock,
            settler=self.bench.settler,
            ledger=self.bench.ledger,
            revocations=revocations,
        )
        executor.sequence = self  # type: ignore[attr-defined]
        self.scheduler = make_scheduler(self.slots, executor, self.timer, self.clock, self.calls.append)
        self.dispatcher = Dispatcher(
            pool=self.slots,  # type: ignore[arg-type]
            scheduler=self.scheduler,
            executor=executor,
            running=NOBODY,
            revocations=revocations,
            rates=RateLimits(),
            middleware=self.bench.middleware,
            side_queues=self.side_queues,
            ledger=self.bench.ledger,
            timer=self.timer,  # type: ignore[arg-type]
            clock=self.clock,
            call_soon=self.calls.append,
            deferred_limit=1,
            can_park=True,
        )
        services = TaskServices(
            ledger=self.bench.ledger,
            dispatcher=self.dispatcher,
            scheduler=self.scheduler,
            settler=self.bench.settler,
            dead_letters=NOBODY,
            middleware=self.bench.middleware,
            clock=self.clock,
            set_aside=self.places.set_aside,
        )
        self.intake = Intake(self.bench.app, services)
        for task in self.bench.app.tasks.values():
            self.intake.strategies[task.name] = make_strategy(task, services)

    def _full_places(self) -> MaxRunningLimiter:
        """Give one tenant no free permit, so that its tasks go straight to a side queue."""
        places = MaxRunningLimiter(
            calls=self,  # type: ignore[arg-type]
            side_queues=self.side_queues,
            listing=NOBODY,
            timer=FakeTimer(self.clock),  # type: ignore[arg-type]  # nobody looks for places
            clock=self.clock,
            call_soon=self.calls.append,
            resume=NOBODY,
            lock=NOBODY,
            family="node",
        )
        limit = parse_max_running(LATE, "2 per header tenant", lambda: None)
        places.limit(LATE, KeyedLimit(LATE, limit.key, count=limit.count))
        places._mark_full(SideQueue(QUEUE, LATE, limit.key.of(LATE, (), {}, {"tenant": "crowd"})))
        return places

    def consumes(self, queue: str) -> bool:
        """Fake the consumer, like the next method."""
        return not self.connection.closed

    def deliver_again(self, delivery: Delivery) -> None:
        self.intake.on_delivery(delivery)

    def call(self, call: Callable[[], None]) -> None:
        """Fake LimitClient's ``call``."""

    def outcome_of(self, request: Request) -> Outcome:
        """Return the outcome of a body."""
        # An early-acked message cannot be requeued.
        outcome = self.random.choice(self.outcomes if request.acks_late else self.outcomes[:2])
        self.succeeded[request.id] += isinstance(outcome, Succeeded)
        return outcome

    # --- what can happen ----------------------------------------------------------------------------------------

    def play(self, count: int) -> None:
        for _ in range(count):
            step = self.random.choice(list(self._possible()))
            self.steps.append(step.__name__)
            step()

    def _possible(self) -> Iterator[Callable[[], None]]:
        yield from (self.wait, self.results_store, self.refuse)
        if len(self.sent) < 6:
            yield self.send
        if self.slots.runs:
            yield from (self.begin, self.begin, self.give_back, self.republish)
        if self.bodies:
            yield from (self.end, self.end)
        if self.publishing or self.line.waiting or self.moves.waiting:
            yield from (self.publish, self.publish)
        if self.connection.closed:
            yield from (self.reconnect, self.reconnect)
        elif self.connection.broken:
            yield self.notice
        else:
            yield from (self.deliver, self.deliver, self.write, self.cut)

    def send(self) -> None:
        task_id = str(len(self.sent))
        following = [f"{task_id}.{number}" for number in range(self.random.choice([0, 0, 1, 2]))]
        message = TaskMessage(
            task_id,
            self.random.choice([LATE, LATE, EARLY]),
            eta=self.random.choice([None, None, self.clock.utcnow() + timedelta(seconds=5)]),
            callbacks=[
                {"task": LATE, "args": [], "kwargs": {}, "immutable": True, "options": {"task_id": each}}
                for each in following
            ],
        )
        envelope = encode_task(message)
        headers = {**envelope.headers, "tenant": self.random.choice(["crowd", "other"])}
        self.sent += [task_id, *following]
        self.broker.publish([Outgoing(dataclasses.replace(envelope, headers=headers), QUEUE)])

    def deliver(self) -> None:
        delivery = self.broker.deliver(self.connection)
        if delivery is not None:
            self.intake.on_delivery(delivery)

    def begin(self) -> None:
        job = self.slots.runs.popleft()
        body = greenlet.greenlet(job.job)
        body.switch(job)
        if not body.dead:
            self.bodies.append(body)

    def end(self) -> None:
        self.bodies.pop(self.random.randrange(len(self.bodies))).switch()

    def results_store(self) -> None:
        """Take the result store down, or bring it back."""
        results = self.bench.results
        results.held = not results.held
        if not results.held:
            results.release()

    def publish(self) -> None:
        """Do half of a publish: the replacer either takes the pending batch, or publishes the batch that it took."""
        if self.publishing is None:
            replacer = self.random.choice([each for each in (self.replacer, self.mover) if each._thread.waiting])
            self.publishing = greenlet.greenlet(lambda: replacer._work(replacer._thread.take()))
        self.publishing.switch()
        if self.publishing.dead:
            self.publishing = None

    def refuse(self) -> None:
        """Have the broker refuse moves, or accept them again."""
        self.broker.refuses_moves = not self.broker.refuses_moves
        self.mover._refusals.clear()

    def write(self) -> None:
        self.broker.hear(self.connection)

    def cut(self) -> None:
        self.connection.broken = True

    def notice(self) -> None:
        self.connection.closed = True
        self.dispatcher.requeue_pending()
        self.bench.ledger.connection_lost(self.clock.monotonic())

    def reconnect(self) -> None:
        self.broker.lose()
        self.connection = Connection()

    def give_back(self) -> None:
        self.dispatcher.requeue_pending()

    def republish(self) -> None:
        """Move a waiting message to the end of its own queue, where its copy has the same id and routing key."""
        request = self.slots.runs[-1].subject
        self.scheduler.remove(request)
        self.slots.free_slots = 0
        self.scheduler.add(request)
        self.clock.advance(0.001)
        self.dispatcher.republish_last(request.name, QUEUE, 1)
        self.slots.free_slots = 100
        self.scheduler.wake()

    def wait(self) -> None:
        self.clock.advance(5.0)
        self.timer.run_due()
        while self.calls:
            self.calls.popleft()()

    # --- how it ends --------------------------------------------------------------------------------------------

    def finish(self) -> None:
        """Run to completion without further faults."""
        self.outcomes = [OUTCOMES[0]]
        if self.connection.broken and not self.connection.closed:
            self.notice()
        if self.connection.closed:
            self.reconnect()
        if self.bench.results.held:
            self.results_store()
        self.broker.refuses_moves = False
        self.mover._refusals.clear()
        for _ in range(20):
            self.wait()
            for _ in range(len(self.broker.ready)):
                self.deliver()
            while self.slots.runs:
                self.begin()
            while self.bodies:
                self.end()
            while self.publishing or self.line.waiting or self.moves.waiting:
                self.publish()
            self.write()

    def check(self) -> None:
        """Check that every task has succeeded once and left no state behind."""
        assert self.succeeded == dict.fromkeys(self.sent, 1)
        assert not self.broker.ready
        assert not self.broker.unacked
        assert not (self.side_queues.held or self.mover.is_busy)
        assert len(self.bench.ledger) == self.bench.ledger.moving == self.dispatcher.deferred == 0


@pytest.mark.quick_cases("False")
@pytest.mark.parametrize("in_one_step", [False, True])
def test_every_task_succeeds_once(in_one_step: bool) -> None:
    """``in_one_step``: whether a replacement is published and its delivery acked atomically."""
    for seed in range(SEQUENCES):
        sequence = Sequence(seed, in_one_step)
        sequence.play(STEPS)
        sequence.finish()
        try:
            sequence.check()
        except AssertionError as exc:
            raise AssertionError(f"seed {seed}: {' '.join(sequence.steps)}") from exc
