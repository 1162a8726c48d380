"""The real scheduler, gates, dispatcher and prefetch of a worker, with a fake clock, pool and broker.

    world = World(tmp_path, can_release=True)
    worker = world.start_worker("database")
    world.send(HELD, count=300)
    world.run(10)

A worker is made for one reason to wait, which lets two tasks of ``HELD`` start in a second, or none if it is in
``STOPPING``. Tasks of ``OTHER`` are not affected, except by the lack of slots.
"""

from __future__ import annotations

import heapq
import itertools
import threading
import time
from collections import Counter, defaultdict, deque
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import greenlet

from greenworker.broker.delivery import Delivery, QueueSpec, Settlement
from greenworker.broker.limits.breaker import Breaker, BreakerRule
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.keyed import KeyedLimit
from greenworker.broker.limits.notation import WHOLE_TASK
from greenworker.broker.limits.store import LimitStoreOptions
from greenworker.broker.limits.task_rates import RateLimits
from greenworker.broker.replacer import Fate
from greenworker.broker.search import DEPTH, Search, SearchResult
from greenworker.broker.sqlite.limits import SqliteLimits
from greenworker.broker.task_stores import StartRecord
from greenworker.broker.unsettled import PrefetchCounts
from greenworker.consumer.pacing import Pacing
from greenworker.consumer.queues import Prefetch
from greenworker.execution.executor import TaskExecutor
from greenworker.execution.ledger import Ledger
from greenworker.execution.middleware.base import Middleware, MiddlewareStack
from greenworker.execution.middleware.breakers import Breakers
from greenworker.execution.outcome import Succeeded
from greenworker.execution.request import Move, Request, Stage
from greenworker.execution.revocations import Revocations
from greenworker.execution.scheduling.dispatch import Dispatcher
from greenworker.execution.scheduling.gates.base import Gate
from greenworker.execution.scheduling.gates.child import ChildGate
from greenworker.execution.scheduling.gates.database import DatabaseGate
from greenworker.execution.scheduling.gates.limiter import LastCheck, Limiter
from greenworker.execution.scheduling.gates.max_running import MaxRunningLimiter
from greenworker.execution.scheduling.gates.quarantine import PoisonDetector
from greenworker.execution.scheduling.gates.rate import RateGate
from greenworker.execution.scheduling.gates.task_controls import TaskControls
from greenworker.execution.scheduling.gates.timed_limits import TimedLimiter
from greenworker.execution.scheduling.pacer import LoopPacer
from greenworker.execution.scheduling.queue import QueueOrder
from greenworker.execution.scheduling.scheduler import Scheduler
from greenworker.execution.scheduling.side_queues.listing import SideQueueListing
from greenworker.execution.scheduling.stats import Statistics
from greenworker.execution.state_table import StateTable
from greenworker.pool.base import CAPABILITIES, RunState
from greenworker.pool.slots import JobRun
from greenworker.protocol.message import Envelope, TaskMessage
from tests.support.clocks import FakeClock, FakeTimer
from tests.support.execution.fakes import make_app, make_executor
from tests.support.scheduling.dispatch_bench import IdleMover, make_side_queues

HELD, OTHER = "tests.add", "tests.other"
QUEUES = ("celery", "urgent")
FLOWING = ("slots", "database", "pool", "child", "max_running", "rate", "quarantine")
STOPPING = ("breaker", "pause")
STEP = 0.05  # seconds
ENVELOPE = Envelope(b"x" * 100, None, None, {}, {})


@dataclass(order=True)
class Stored:
    """A message on the broker. A higher priority comes first."""

    rank: tuple[int, int]
    message: TaskMessage = field(compare=False)
    queue: str = field(compare=False)
    redelivered: bool = field(compare=False, default=False)


class World:
    """The broker and the clock. ``starts`` has the time, worker and request of each start."""

    def __init__(self, folder: Path, *, can_release: bool) -> None:
        self.folder = folder
        self.can_release = can_release
        self.clock = FakeClock()
        self.timer = FakeTimer(self.clock)
        self.queues: defaultdict[str, list[Stored]] = defaultdict(list)
        self.workers: list[Worker] = []
        self.starts: list[tuple[float, Worker, Request]] = []
        self.deliveries = self.parked = 0
        self.processes = 1  # what each worker's settings say
        self.reach = DEPTH  # the messages that one search reads; on Redis, they are fewer if they are large
        self.search_pause = 0.0  # seconds after a search that has left nothing to find
        self.is_locked = False  # no running task ends
        self.are_suspects = False  # held tasks were running at two crashes
        self.mover = IdleMover()
        self.cleanup = ExitStack()
        self._numbers = itertools.count()

    def start_worker(self, *reasons: str, **options) -> Worker:
        self.are_suspects = "quarantine" in reasons
        self.workers.append(Worker(self, reasons, **options))
        return self.workers[-1]

    def send(self, task, count=1, *, queue="celery", seconds=1.0, expires=None, priority=0) -> list[str]:
        ids = [f"{task}-{next(self._numbers)}" for _ in range(count)]
        expiry = expires and self.clock.utcnow() + timedelta(seconds=expires)
        for each in ids:
            message = TaskMessage(each, task, args=[seconds], priority=priority, expires=expiry)
            self.publish(message, queue, redelivered=self.are_suspects and task == HELD)
        return ids

    def publish(self, message: TaskMessage, queue: str, *, redelivered: bool = False) -> None:
        heapq.heappush(
            self.queues[queue], Stored((-message.priority, next(self._numbers)), message, queue, redelivered)
        )

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP)):
            self.clock.advance(STEP)
            self.timer.run_due()
            for worker in self.workers:
                worker.step()

    def started(self, task: str = HELD) -> list[str]:
        return [request.id for _, _, request in self.starts if request.name == task]


class Source:
    """A worker's connection, which is also the channel of its deliveries."""

    closed = False

    def __init__(self, world: World, worker: Worker, prefetch: int) -> None:
        self.world, self.worker, self.prefetch = world, worker, prefetch
        self.limits = {}
        self.search_at = 0.0
        self.held: dict[Delivery, Stored] = {}
        self.counts: Counter[str] = Counter()
        self.turn = itertools.cycle([name for name in QUEUES for _ in range(worker.queues[name].weight)])

    @property
    def unsettled(self) -> int:
        return len(self.held)

    def set_prefetch(self, count: int) -> None:
        self.prefetch = count

    def set_queue_limits(self, limits) -> None:
        self.limits = limits

    def search(self, search: Search) -> SearchResult | None:
        assert self.world.can_release
        if self.world.clock.monotonic() < self.search_at:
            return None
        queue = self.world.queues[search.queue]
        queue.sort()
        read = queue[search.start : search.start + self.world.reach]
        skippable = len(list(itertools.takewhile(lambda each: each.message.task in search.skippable, read)))
        counts: Counter[str] = Counter()
        is_filled = False
        for stored in read:
            task = stored.message.task
            if not is_filled and counts[task] < search.rooms.get(task, search.default_room):
                counts[task] += 1
                is_filled = counts.total() == search.limit or counts[task] == search.rooms.get(task)
                queue.remove(stored)
                self.deliver_stored(stored, search.queue)
        has_more = any(count == search.default_room for task, count in counts.items() if task not in search.rooms)
        has_more = has_more or is_filled
        if not has_more:
            self.search_at = self.world.clock.monotonic() + self.world.search_pause
        return SearchResult(counts.total(), has_more, len(read) == self.world.reach, len(read), skippable)

    def can_hand_back(self, queue: str) -> bool:
        return not self.world.queues[queue]

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        stored = self.held.pop(delivery)
        self.counts[delivery.queue] -= 1
        assert self.world.can_release or settlement is not Settlement.RELEASE
        if settlement is not Settlement.ACK:
            stored.redelivered |= settlement is Settlement.REQUEUE
            heapq.heappush(self.world.queues[stored.queue], stored)

    def pump(self) -> None:
        while self.deliver_next():
            pass

    def deliver_next(self) -> bool:
        if not any(self.world.queues[name] for name in QUEUES):
            return False
        counts = PrefetchCounts(max_messages=self.prefetch, queue_limits=self.limits, by_queue=self.counts)
        room = counts.capacities(QUEUES, Counter())
        ready = [name for name in QUEUES if room[name] and self.world.queues[name]]
        if ready:
            name = next(each for each in self.turn if each in ready)
            self.deliver(name, name)
        return bool(ready)

    def deliver(self, queue: str, origin: str) -> None:
        self.deliver_stored(heapq.heappop(self.world.queues[queue]), origin)

    def deliver_stored(self, stored: Stored, origin: str) -> None:
        queue = stored.queue
        delivery = Delivery(0, origin, ENVELOPE, "", queue, stored.redelivered, self)
        delivery.fetched_from = "" if queue == origin else queue
        self.held[delivery] = stored
        self.counts[origin] += 1
        self.world.deliveries += 1
        self.worker.receive(stored.message, delivery)


class SteppedPool:
    """Runs each job in a greenlet, up to its next ``pause``, when ``step`` is called."""

    capabilities = CAPABILITIES["gevent"]
    is_open = True

    def __init__(self, size: int) -> None:
        self.size, self.pending = size, 0
        self.runs: dict[JobRun, greenlet.greenlet] = {}

    @property
    def busy(self) -> int:
        return len(self.runs)

    @property
    def free_slots(self) -> int:
        return self.size - self.busy

    def submit(self, job) -> None:
        self.submit_run(JobRun(self, job, None))

    def submit_run(self, run: JobRun) -> None:
        self.runs[run] = greenlet.greenlet(run.job)

    def cancel_run(self, run: JobRun) -> bool:
        return run.state is RunState.WAITING and self.runs.pop(run, None) is not None

    def step(self, *, only_new: bool = False) -> None:
        for run, job in list(self.runs.items()):
            if run in self.runs and not (only_new and job):
                run.state = RunState.RUNNING
                job.switch(run)
                if job.dead:
                    run.state = RunState.ENDED
                    del self.runs[run]
                    if run.on_end is not None:
                        run.on_end(run)


def pause() -> None:
    greenlet.getcurrent().parent.switch()


class Bodies(TaskExecutor):
    worker: Worker

    def execute(self, request, run, hooks):
        for before_run in hooks.before_run:
            before_run(request)
        self.worker.run_body(request, run)
        return Succeeded(None)

    def _delegate(self, request, hooks):
        return self.execute(request, request.run, hooks)


class InlineClient(LimitClient):
    """Calls the store when the loop's turn comes, and not in a thread."""

    def __init__(self, store, call_soon) -> None:
        super().__init__(store, 60.0)
        self._thread = SimpleNamespace(put=lambda job: call_soon(partial(self._process, [job])))


class Worker:
    """Also stands in for the settler, the consumer and Django's pool. Its tasks are acked early.

    ``weight`` is that of the queue ``urgent``.
    """

    def __init__(
        self,
        world: World,
        reasons,
        *,
        slots: int = 1_000,
        rate: str = "2/s",
        permits: int = 2,
        weight: int = 1,
    ) -> None:
        self.world, self.reasons = world, reasons
        clock, timer = world.clock, world.timer
        self.app = make_app()
        self.app.task(name=OTHER)(lambda: None)
        self.ledger, self.revocations, self.middleware = Ledger(), Revocations(), MiddlewareStack()
        self.pool = SteppedPool(2 if "slots" in reasons else slots)
        self.calls, self.idle_calls = deque(), deque()
        self.outcomes = {}
        self.received = self.connections = 0
        self.rates = RateLimits()
        self.rates.limit(HELD, rate if "rate" in reasons else None)
        self.statistics = Statistics(clock, is_green=True)
        self.queues = {"celery": QueueSpec("celery"), "urgent": QueueSpec("urgent", weight=weight)}
        self.side_queues = make_side_queues(
            self,
            timer,
            clock,
            self.calls.append,
            consumer=self,
            queues=self.queues,
            mover=world.mover,
            ledger=self.ledger,
        )
        gates = list(self._make_gates(permits))
        self.middleware.use([each for each in gates if isinstance(each, Middleware)])
        shared = {"timer": timer, "clock": clock, "middleware": self.middleware, "revocations": self.revocations}
        executor = make_executor(Bodies, settler=self, ledger=self.ledger, **shared)
        executor.worker = self
        self.scheduler = Scheduler(
            pool=self.pool,
            perform=executor.perform,
            gates=gates,
            statistics=self.statistics,
            order=QueueOrder(weight=lambda queue: self.queues[queue].weight),
            make_pacer=lambda start: LoopPacer(start, self.pool, clock, self.idle_calls.append, lambda: 0),
            reason_to_skip=executor.reason_to_skip,
            divert=self.divert,
            timer=timer,
            clock=clock,
            call_soon=self.calls.append,
            lock=threading.RLock(),
        )
        self.dispatcher = Dispatcher(
            pool=self.pool,
            scheduler=self.scheduler,
            executor=executor,
            running=None,
            side_queues=self.side_queues,
            ledger=self.ledger,
            rates=self.rates,
            call_soon=self.calls.append,
            deferred_limit=1_000,
            can_park=True,
            **shared,
        )
        self.prefetch = Prefetch(self.pool, 2, 1_000)
        self.pacing = Pacing(self._make_parts(), self, self.prefetch, SimpleNamespace(names=QUEUES))
        self.pacing.begin()
        self.source = Source(world, self, self.prefetch.begin())

    def _make_parts(self) -> SimpleNamespace:
        settings = SimpleNamespace(
            worker=SimpleNamespace(
                disable_prefetch=False,
                prefetch_multiplier=2,
                processes=self.world.processes,
            ),
            broker=SimpleNamespace(url=["redis://" if self.world.can_release else "amqp://"]),
            origin=lambda section, key: SimpleNamespace(is_default=True),
        )
        services = SimpleNamespace(
            fair=None, clock=self.world.clock, ledger=self.ledger, dispatcher=self.dispatcher, scheduler=self.scheduler
        )
        return SimpleNamespace(
            settings=settings,
            services=services,
            pool=self.pool,
            app=SimpleNamespace(publisher=SimpleNamespace(can_park=True)),
            queues=self.queues,
            prefetch_bytes=10**9,
        )

    def _make_gates(self, permits: int):
        """Yield them in the order of worker/execution."""
        world = self.world
        controls = TaskControls(
            self.app,
            side_queues=self.side_queues,
            dispatcher=lambda: self.dispatcher,
            limits=SimpleNamespace(per_worker=[]),
            call_soon=self.calls.append,
            changes=StateTable("changes"),
            changed_at=StateTable("changed_at"),
        )
        if "pause" in self.reasons:
            controls.paused[HELD] = HELD
        yield controls
        log = SimpleNamespace(
            find=lambda key: StartRecord(1, False, "elsewhere boot 1 1") if world.are_suspects else None,
            write=lambda key, record: None,
            delete=lambda key: None,
        )
        yield PoisonDetector(
            log, world.timer, 3, self.resume, run_in_slot=lambda job: self.pool.submit(lambda _: job())
        )
        self.database = DatabaseGate(self.statistics, world.clock, self.wake, takes_turns=False)
        self.database.guard(self)
        yield self.database
        limiters = [self._make_limiter(permits)] if {"max_running", "breaker"} & {*self.reasons} else []
        yield from limiters
        if "child" in self.reasons:
            yield self._make_child_gate()
        yield RateGate(self.rates)
        yield from map(LastCheck, limiters)

    def _make_limiter(self, permits: int) -> Limiter:
        world = self.world
        store = SqliteLimits(world.folder / "limits.db", LimitStoreOptions(create=True))
        store.start()
        world.cleanup.callback(store.close)
        client = InlineClient(store, self.calls.append)
        listing = SideQueueListing(client, self.side_queues, ledger=self.ledger, timer=world.timer, clock=world.clock)
        services = {
            "calls": client,
            "side_queues": self.side_queues,
            "listing": listing,
            "timer": world.timer,
            "clock": world.clock,
            "call_soon": self.calls.append,
            "resume": self.resume,
            "lock": threading.RLock(),
            "family": "family",
        }
        if "breaker" in self.reasons:
            limit = KeyedLimit(HELD, WHOLE_TASK, breaker=BreakerRule(1, 60.0))
            limiter = TimedLimiter(breakers=Breakers(store, self.app.settings, world.timer), **services)
            opened = Breaker(opened_at=time.time(), until=time.time() + 3_600, pause=3_600, limit=1)
            store.swap_breaker(limit.side("celery", (), {}, {}).key, "", opened.text, 3_600, is_open=True)
        else:
            limit = KeyedLimit(HELD, WHOLE_TASK, count=permits)
            limiter = MaxRunningLimiter(**services)
        limiter.limit(HELD, limit)
        limiter.start()
        return limiter

    def _make_child_gate(self) -> Gate:
        return ChildGate(
            names={HELD},
            pool=SimpleNamespace(acquire=SimpleNamespace),
            allowance=SimpleNamespace(children=lambda: 2, update=lambda now: None),
            timer=self.world.timer,
            restart=None,
        )

    # --- the loop

    def step(self) -> None:
        self.pool.step()
        self.prefetch.apply(self.source, self.dispatcher.deferred)
        self.pacing.update(self.source)
        self.source.pump()
        self.pool.step(only_new=True)
        while self.calls or self.idle_calls:
            (self.calls or self.idle_calls).popleft()()
            self.pool.step(only_new=True)

    def receive(self, message: TaskMessage, delivery: Delivery) -> None:
        self.received += 1
        request = Request(message, self.app.tasks[message.task], delivery, self.world.clock.monotonic(), False)
        self.ledger.add(request)
        for hook in self.middleware.returned.on_received:
            hook(request)
        self.dispatcher.admit(request)

    def divert(self, request: Request, answer) -> None:
        self.dispatcher.divert(request, answer)

    def wake(self) -> None:
        self.scheduler.wake()

    def resume(self, *requests: Request) -> None:
        self.scheduler.resume(*requests)

    @property
    def waiting(self) -> list[Request]:
        return self.ledger.at(Stage.WAITING)

    def run_body(self, request: Request, run) -> None:
        clock, is_held = self.world.clock, request.name == HELD
        self.world.starts.append((clock.monotonic(), self, request))
        uses_database, uses_pool = is_held and "database" in self.reasons, is_held and "pool" in self.reasons
        if uses_pool and self.connections >= 2:
            run.on_pool_wait(1)
            while self.connections >= 2:
                pause()
            run.on_pool_wait(-1)
        self.connections += uses_database or uses_pool
        if uses_database:
            self.database.on_database_entered(run)
        end = clock.monotonic() + request.args[0] - STEP / 2
        while (is_held and self.world.is_locked) or clock.monotonic() < end:
            pause()
        self.connections -= uses_database or uses_pool
        if uses_database:
            self.database.on_database_left(run)

    # --- as the settler

    def settle(self, request: Request, outcome) -> None:
        for hook in self.middleware.returned.on_outcome:
            hook(request, outcome)
        self.outcomes[request.id] = outcome
        request.delivery.ack()
        request.move(Move.SETTLE)
        self.ledger.remove(request)

    def move_request(self, request: Request, outgoing, mover, done) -> None:
        if mover.refuses:
            done(Fate.REFUSED)
            return
        publish = partial(self.world.publish, request.message, outgoing.routing_key)
        if outgoing.delay:
            self.world.parked += 1
            self.world.timer.call_later(outgoing.delay, publish)
        else:
            publish()
        request.delivery.ack()
        self.ledger.remove(request)
        done(Fate.PUBLISHED)

    # --- as the consumer

    def consumes(self, queue: str) -> bool:
        return True

    def deliver_again(self, delivery: Delivery) -> None:
        self.receive(self.source.held[delivery].message, delivery)

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int:
        count = min(count, len(self.world.queues[queue.name]))
        for _ in range(count):
            self.source.deliver(queue.name, origin)
        return count

    # --- as Django's pool

    def report_to(self, listener) -> None:
        pass

    def free_permits(self) -> int:
        return 2 - self.connections

    def has_waiters(self) -> bool:
        return False

    def has_overflow(self) -> bool:
        return False

    def admits_subtask(self, message: object) -> bool:
        return False

    def seconds_without_progress(self) -> float:
        return 0.0

    def note_shortage(self) -> None:
        pass
